//! Storage tests with real repositories, git processes and small HTTP servers.

mod quarantine;
mod transfer;
mod corruption;
mod self_healing;
mod fidelity;
mod support;
mod maintenance;
