//! Quorum writes and failover reads over a repository's replicas.
//!
//! [`push`] coordinates a push, [`push_recovery`] resolves one that was left in doubt, and
//! [`reads`] serves a fetch from the first replica that responds. They take byte streams and return
//! typed results. The caller owns the client's transport and authorization.

pub mod balancer;
pub mod diagnosis;
pub mod health_tracker;
pub mod push;
pub mod push_recovery;
pub mod reads;
pub mod replay;
