//! Confirms, just before a push commits, that its client may still write.
//!
//! A client decides how long its upload takes, so the authorization at the start of the request
//! says nothing about the time of the commit.

use futures::future::BoxFuture;
use trued_model::id::RepositoryId;

/// Repeats the authorization of a request.
pub trait AccessCheck: std::fmt::Debug + Send + Sync {
    /// Checks the client's access to the repository that now has this name.
    fn verify<'a>(
        &'a self,
        repository: RepositoryId,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), AccessError>>;

    /// Returns the glob patterns of the refs that the client may write, or `None` for all refs.
    fn ref_limit(&self) -> Option<&[String]>;
}

/// Why a request that was authorized cannot continue. The message is shown to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The credentials were revoked, have expired, or no longer cover the repository.
    #[error("access denied: the permission was revoked or expired during the request")]
    Revoked,
    /// The database or the authorizer did not respond.
    #[error("the authorization service is unavailable")]
    Unavailable,
}
