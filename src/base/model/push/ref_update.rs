//! The error of a server-initiated ref update, shared by the admin API and the push coordinator.

use crate::wire::push::RefName;

/// Why a server-initiated ref update failed as a whole.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RefUpdateError {
    #[error("repository not found")]
    NotFound,
    /// The repository has refs and so cannot be populated.
    #[error("the repository is not empty")]
    NotEmpty,
    /// The repository's replicas cannot be looked up.
    #[error("ref updates are unavailable: the database is down")]
    DatabaseDown,
    /// The current refs cannot be listed.
    #[error("no reachable replica has the authoritative refs: try again")]
    NoAuthoritativeReplica,
    /// Only this many replicas are available.
    #[error("{0} replicas can accept the update, too few for a write quorum: try again")]
    NoQuorum(usize),
    /// This ref was rejected, which fails an atomic update.
    #[error("{0}: {1}")]
    Rejected(RefName, String),
    /// The server stopped before the result was known.
    #[error("the server is shutting down")]
    ShuttingDown,
    /// The push failed or its outcome is unknown. Contains the push's own message.
    #[error("{0}")]
    Push(String),
}
