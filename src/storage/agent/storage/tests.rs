//! Storage tests with real repositories, git processes and small HTTP servers.

mod corruption;
mod fidelity;
mod maintenance;
mod merging;
mod pruning;
mod quarantine;
mod self_healing;
mod support;
mod transfer;
