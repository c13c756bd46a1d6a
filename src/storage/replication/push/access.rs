//! Confirms, just before a push commits, that its client may still write.
//!
//! A client decides how long its upload takes, so the authorization at the start of the request
//! says nothing about the time of the commit.

use futures::future::BoxFuture;
use trued_db::serving::pushes::PushOrigin;
use trued_model::id::RepositoryId;
use trued_model::refusal::Refusal;

/// Repeats the authorization of a request.
pub trait AccessCheck: std::fmt::Debug + Send + Sync {
    /// Checks the client's access to the repository that now has this name.
    fn verify<'a>(
        &'a self,
        repository: RepositoryId,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), Refusal>>;

    /// Returns the glob patterns of the refs that the client may write, or `None` for all refs.
    fn ref_limit(&self) -> Option<&[String]>;

    /// Returns what the push log records about the client.
    fn origin(&self) -> Option<&PushOrigin>;
}

/// The credentials were revoked, have expired, or no longer cover the repository.
pub fn access_revoked() -> Refusal {
    Refusal::forbidden("access denied: the permission was revoked or expired during the request")
}

/// The database or the authorizer did not respond.
pub fn authorizer_unavailable() -> Refusal {
    Refusal::unavailable("the authorization service is unavailable")
}
