//! The errors of the content API, and how those of reads, pushes and creations map to them.

use trued_db::DatabaseError;
use trued_model::push::RefUpdateError;
use trued_model::refusal::{Refusal, RefusalKind};
use trued_model::request_counts::RequestOutcome;
use trued_model::wire::content::{Paged, TreePath};
use trued_replication::content::ContentReadError;
use trued_replication::creation::CreateError;
use trued_replication::creation::fork::ForkError;
use trued_replication::reads::ReadError;
use trued_runtime::memory::MemoryError;
use trued_runtime::telemetry::with_causes;

use crate::service::GitError;

/// Why an operation failed. The `Display` form is meant for the client. A write changed nothing
/// unless the error is [`Self::OutcomeUnknown`] or says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ContentError {
    #[error(transparent)]
    Git(#[from] GitError),
    /// Something in the repository does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The repository has no commits.
    #[error("Git Repository is empty.")]
    Empty,
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    BodyTooLarge(String),
    /// The answer, or the work for it, would exceed a limit.
    #[error("{0}")]
    TooLarge(String),
    /// A ref or a file does not have the value that the client expected.
    #[error("{0}")]
    Conflict(String),
    #[error("Merge conflict")]
    MergeConflict(Paged<TreePath>),
    /// A branch rule, the token, the hook or a mirror forbids the write.
    #[error("{0}")]
    Rejected(String),
    #[error("{0}")]
    Overloaded(String),
    /// A read or a push has failed, and has counted that. See [`Self::unavailable`].
    #[error("{0}")]
    Unavailable(String),
    /// The write may have happened.
    #[error("{0}")]
    OutcomeUnknown(String),
}

impl ContentError {
    /// A replica's answer does not fit its query.
    pub(super) fn unexpected_answer() -> Self {
        GitError::Failed("a fileserver sent an unexpected answer; tell an operator".to_owned())
            .into()
    }

    /// Returns a failure that the service has yet to count.
    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        GitError::Unavailable(message.into()).into()
    }

    /// Converts the refusal of a push, which has counted it.
    pub(super) fn of_push(refusal: Refusal) -> Self {
        match refusal.kind {
            RefusalKind::Unavailable => Self::Unavailable(refusal.reason),
            _ => refusal.into(),
        }
    }

    pub(super) fn name_taken() -> Self {
        Self::Invalid("name already exists on this account".to_owned())
    }

    /// Returns the outcome of a read that failed with this error.
    pub(crate) const fn outcome(&self) -> RequestOutcome {
        match self {
            Self::Overloaded(_) => RequestOutcome::Overloaded,
            Self::Unavailable(_) => RequestOutcome::Unavailable,
            Self::Git(error) => error.outcome(),
            _ => RequestOutcome::Refused,
        }
    }
}

impl From<MemoryError> for ContentError {
    fn from(error: MemoryError) -> Self {
        match error {
            MemoryError::InUse(_) => Self::Overloaded(error.to_string()),
            MemoryError::TooLarge(_) => Self::TooLarge(error.to_string()),
        }
    }
}

impl From<DatabaseError> for ContentError {
    /// Logs the error, which clients must not see.
    fn from(error: DatabaseError) -> Self {
        tracing::warn!(error = with_causes(&error), "content request failed");
        match error.encoding_refusal() {
            Some(refusal) => refusal.into(),
            None => Self::unavailable("the database is down: try again"),
        }
    }
}

impl From<ContentReadError> for ContentError {
    fn from(error: ContentReadError) -> Self {
        match error {
            ContentReadError::Read(ReadError::InvalidRequest(reason))
            | ContentReadError::Refused(reason) => Self::Invalid(reason),
            ContentReadError::Read(ReadError::OverShare(reason))
            | ContentReadError::Overloaded(reason) => Self::Overloaded(reason),
            ContentReadError::Read(error @ ReadError::Busy) => Self::Overloaded(error.to_string()),
            ContentReadError::Read(error) => Self::Unavailable(error.to_string()),
            ContentReadError::Failed(reason) => Self::Unavailable(reason),
            ContentReadError::Memory(error) => error.into(),
        }
    }
}

impl From<Refusal> for ContentError {
    fn from(Refusal { kind, reason, .. }: Refusal) -> Self {
        use RefusalKind as Kind;
        match kind {
            Kind::Removed => GitError::NotFound.into(),
            Kind::Stale => Self::Conflict("the ref changed during the request".to_owned()),
            Kind::NotFastForward => Self::Invalid("Update is not a fast forward".to_owned()),
            Kind::Forbidden | Kind::NeedsAdmin | Kind::OverLimit => Self::Rejected(reason),
            Kind::Invalid | Kind::InvalidPack | Kind::Interrupted | Kind::TooSlow => {
                Self::Invalid(reason)
            }
            Kind::TooLarge => Self::TooLarge(reason),
            Kind::Overloaded => Self::Overloaded(reason),
            Kind::Held(_) => Self::Unavailable(reason),
            Kind::Unavailable => Self::unavailable(reason),
            Kind::Unknown => Self::OutcomeUnknown(reason),
        }
    }
}

impl From<RefUpdateError> for ContentError {
    fn from(error: RefUpdateError) -> Self {
        let message = error.to_string();
        match error {
            RefUpdateError::NotFound => GitError::NotFound.into(),
            RefUpdateError::NotEmpty | RefUpdateError::Rejected(..) => Self::Conflict(message),
            RefUpdateError::DatabaseDown
            | RefUpdateError::NoAuthoritativeReplica
            | RefUpdateError::NoQuorum(_) => Self::unavailable(message),
            RefUpdateError::ShuttingDown | RefUpdateError::Push(_) => Self::OutcomeUnknown(message),
        }
    }
}

impl From<CreateError> for ContentError {
    fn from(error: CreateError) -> Self {
        let message = error.to_string();
        match error {
            CreateError::QuotaExceeded(_) => Self::Overloaded(message),
            CreateError::ImportInProgress(_) => Self::Conflict(message),
            CreateError::Database(error) => error.into(),
            _ => Refusal::from(error).into(),
        }
    }
}

impl From<ForkError> for ContentError {
    fn from(error: ForkError) -> Self {
        match error {
            ForkError::SourceNotFound => GitError::NotFound.into(),
            ForkError::NoSuchBranch => Self::Invalid(error.to_string()),
            ForkError::Exists => Self::name_taken(),
            ForkError::Create(error) => error.into(),
            ForkError::Refused(refusal) => refusal.into(),
        }
    }
}

pub(super) fn change_failed(error: DatabaseError) -> ContentError {
    match error {
        DatabaseError::Rejected(reason) => ContentError::Conflict(reason),
        // The transaction may have committed.
        error => ContentError::OutcomeUnknown(ContentError::from(error).to_string()),
    }
}
