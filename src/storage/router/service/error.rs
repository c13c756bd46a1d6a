//! The errors of the Git service, as its clients and its layers see them.

use trued_model::refusal::{Refusal, RefusalKind};
use trued_model::request_counts::RequestOutcome;
use trued_runtime::fair_share::LimitReached;
use trued_runtime::memory::MemoryError;

pub(super) const LOOKUP_FAILED_MESSAGE: &str =
    "cannot look up the repository: the database is down";

/// Why a request has no response. The `Display` form is meant for the Git user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GitError {
    /// The credentials are missing, unknown, expired or revoked.
    #[error("authentication required")]
    Unauthenticated,
    /// The repository does not exist, or the client may not read it.
    #[error("repository not found")]
    NotFound,
    #[error("{0}")]
    Forbidden(String),
    /// An advertisement was requested under a former name. Contains the current name.
    #[error("repository was renamed to {0}")]
    Renamed(String),
    #[error("{0}")]
    InvalidRequest(String),
    /// A limit is reached. The request may succeed later.
    #[error("{0}")]
    Overloaded(String),
    /// Something has failed. The request may succeed later.
    #[error("{0}")]
    Unavailable(String),
    /// An internal error that waiting does not resolve.
    #[error("{0}")]
    Failed(String),
    /// A write is refused, for another reason than access.
    #[error(transparent)]
    Refused(Refusal),
}

impl GitError {
    /// Returns the outcome of a request that ends with this error.
    pub(super) const fn outcome(&self) -> RequestOutcome {
        match self {
            Self::Overloaded(_) => RequestOutcome::Overloaded,
            Self::Unavailable(_) | Self::Failed(_) => RequestOutcome::Unavailable,
            Self::Refused(refusal) => refusal.outcome(),
            Self::Unauthenticated
            | Self::NotFound
            | Self::Forbidden(_)
            | Self::Renamed(_)
            | Self::InvalidRequest(_) => RequestOutcome::Refused,
        }
    }
}

impl From<Refusal> for GitError {
    fn from(refusal: Refusal) -> Self {
        match refusal.kind {
            RefusalKind::Removed => Self::NotFound,
            RefusalKind::Forbidden | RefusalKind::NeedsAdmin | RefusalKind::OverLimit => {
                Self::Forbidden(refusal.reason)
            }
            _ => Self::Refused(refusal),
        }
    }
}

impl From<MemoryError> for GitError {
    fn from(error: MemoryError) -> Self {
        Self::Overloaded(error.to_string())
    }
}

/// An error from an inner layer, and how to count it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Rejection {
    pub(super) error: GitError,
    /// False if the error is counted elsewhere, or is a step of the protocol.
    pub(super) is_counted: bool,
}

impl Rejection {
    pub(super) fn unavailable(message: &str) -> Self {
        GitError::Unavailable(message.to_owned()).into()
    }

    pub(super) const fn uncounted(error: GitError) -> Self {
        Self { error, is_counted: false }
    }
}

impl From<GitError> for Rejection {
    fn from(error: GitError) -> Self {
        Self { error, is_counted: true }
    }
}

impl From<LimitReached> for Rejection {
    fn from(reached: LimitReached) -> Self {
        GitError::Overloaded(reached.to_string()).into()
    }
}

impl From<MemoryError> for Rejection {
    fn from(error: MemoryError) -> Self {
        GitError::from(error).into()
    }
}

impl From<Refusal> for Rejection {
    /// The push coordinator counts its own refusals, and an interrupted transfer was counted too.
    fn from(refusal: Refusal) -> Self {
        Self::uncounted(refusal.into())
    }
}
