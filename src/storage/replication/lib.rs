//! Quorum writes and failover reads over a repository's replicas.
//!
//! [`push`] coordinates a push, [`push_recovery`] resolves one that was left in doubt, and
//! [`reads`] serves a fetch from the first replica that responds. They take byte streams and return
//! typed results. The caller owns the client's transport and authorization. [`creation`] creates a
//! repository's first replicas, and [`content`] queries its refs, files and history. [`lfs`] stores
//! and reads its LFS objects.

pub mod balancer;
pub mod content;
pub mod creation;
pub mod debug_rules;
pub mod diagnosis;
pub mod failure_detector;
mod fanout;
pub mod fetch;
pub mod health_tracker;
pub mod hedge;
mod index_relay;
pub mod lfs;
pub mod metrics;
pub mod push;
pub mod push_recovery;
pub mod reads;
pub mod record_claims;
pub mod replay;
pub mod request_tally;
pub mod rule_store;
mod stragglers;
