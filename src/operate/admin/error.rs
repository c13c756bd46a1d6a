//! Errors of admin operations.

use trued_db::DatabaseError;
use trued_db::error::format_chain;
use trued_goals::diagnostic::nearest;
use trued_goals::session::GoalError;
use trued_model::backup_restore::{RestoreFailure, RestoreFault};
use trued_model::operator::{Operator, OperatorRole};
use trued_model::push::RefUpdateError;
use trued_model::refusal::{HoldCause, Refusal, RefusalKind};
use trued_recovery::{Fault, RecoveryError};
use trued_runtime::memory::MemoryError;

/// The category of an [`AdminError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request is invalid.
    BadRequest,
    /// The operator's role does not permit the request.
    Forbidden,
    /// The operator may change the policy, but this change is one that only an admin may make.
    NeedsAdmin,
    /// The resource does not exist.
    NotFound,
    /// The request conflicts with the current state.
    Refused,
    /// An import failed, but has a new plan. The same request may succeed at once.
    Replanned,
    /// The request would put data at risk.
    Unsafe,
    /// An internal error occurred.
    Failed,
    /// The service is temporarily unavailable.
    Unavailable,
}

/// Error returned when an admin operation is rejected or fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct AdminError {
    pub kind: ErrorKind,
    pub message: String,
    /// Suggested next step.
    pub hint: Option<String>,
    /// What the client of a replanned import sends back.
    pub avoid: Option<String>,
    /// Whether the database connection was lost during the operation.
    pub connection_lost: bool,
}

impl AdminError {
    fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), hint: None, avoid: None, connection_lost: false }
    }

    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::BadRequest, message)
    }

    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Forbidden, message)
    }

    pub fn needs_admin(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NeedsAdmin, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Refused, message)
    }

    pub fn replanned(message: impl Into<String>, avoid: String) -> Self {
        Self { avoid: Some(avoid), ..Self::new(ErrorKind::Replanned, message) }
    }

    pub fn unsafe_now(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unsafe, message)
    }

    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Failed, message)
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, message)
    }

    /// Adds a suggested next step.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

impl From<Refusal> for AdminError {
    fn from(Refusal { kind, reason, .. }: Refusal) -> Self {
        match kind {
            RefusalKind::NeedsAdmin => Self::needs_admin(reason),
            RefusalKind::Invalid => Self::bad_request(reason),
            RefusalKind::Overloaded | RefusalKind::Unavailable => Self::unavailable(reason),
            RefusalKind::OverLimit => Self::refused(reason)
                .hint("free space, or raise or pause the limit; docs/how-to/limit-storage.md"),
            RefusalKind::Held(HoldCause::Unrecorded) => {
                Self::refused(reason).hint("if the record is lost, add --accept-unrecorded")
            }
            RefusalKind::Held(HoldCause::UnknownPolicy) => {
                Self::refused(reason).hint("`trued status` says what to run")
            }
            _ => Self::refused(reason),
        }
    }
}

impl From<RefUpdateError> for AdminError {
    fn from(error: RefUpdateError) -> Self {
        Self::refused(error.to_string())
    }
}

impl From<GoalError> for AdminError {
    fn from(error: GoalError) -> Self {
        let kind = if error.is_definition_error { ErrorKind::Refused } else { ErrorKind::Failed };
        Self::new(kind, error.message)
    }
}

impl From<RecoveryError> for AdminError {
    fn from(error: RecoveryError) -> Self {
        let (fault, message, hint) = match error {
            RecoveryError::Database(error) => return error.into(),
            RecoveryError::Stopped { fault, message, hint } => (fault, message, hint),
        };
        let kind = match fault {
            Fault::BadRequest => ErrorKind::BadRequest,
            Fault::Refused => ErrorKind::Refused,
            Fault::Unsafe => ErrorKind::Unsafe,
            Fault::Unavailable => ErrorKind::Unavailable,
        };
        Self { hint: hint.map(str::to_owned), ..Self::new(kind, message) }
    }
}

impl From<RestoreFailure> for AdminError {
    fn from(RestoreFailure { fault, message, hint }: RestoreFailure) -> Self {
        let kind = match fault {
            RestoreFault::BadRequest => ErrorKind::BadRequest,
            RestoreFault::Unsafe => ErrorKind::Unsafe,
            RestoreFault::Unavailable => ErrorKind::Unavailable,
            RestoreFault::Failed => ErrorKind::Refused,
        };
        Self { hint, ..Self::new(kind, message) }
    }
}

impl From<MemoryError> for AdminError {
    fn from(error: MemoryError) -> Self {
        match error {
            MemoryError::InUse(_) => Self::unavailable(error.to_string()),
            MemoryError::TooLarge(_) => Self::bad_request(error.to_string()),
        }
    }
}

impl From<DatabaseError> for AdminError {
    fn from(error: DatabaseError) -> Self {
        if let Some(refusal) = error.encoding_refusal() {
            return Self::bad_request(refusal.reason);
        }
        match &error {
            DatabaseError::Rejected(message) => Self::refused(message.clone()),
            DatabaseError::Sql { .. } if error.is_disk_full() => Self::failed(format_chain(&error))
                .hint("nothing was changed: free up space on the database disk, then try again"),
            DatabaseError::Sql { .. } if error.is_statement_error() => {
                let text = format_chain(&error);
                tracing::warn!("{text}");
                Self::failed(text).hint(
                    "the database rejected a statement; `trued migrate --check --database-url URL` \
                     shows whether the schema is current",
                )
            }
            DatabaseError::Sql { .. } => {
                let text = format_chain(&error);
                tracing::warn!("{text}");
                let problem =
                    Self { connection_lost: error.is_connection_lost(), ..Self::unavailable(text) };
                problem.hint(
                    "check that the database is reachable; `trued migrate --check --database-url \
                     URL` shows the schema state (for `trued up`, the URL is sqlite:DIR/trued.db \
                     in its data directory DIR)",
                )
            }
            _ => Self::failed(error.to_string()),
        }
    }
}

/// Rejects an operator whose role is below `required`.
pub fn check_role(operator: &Operator, required: OperatorRole) -> Result<(), AdminError> {
    if operator.has_role(required) { Ok(()) } else { Err(missing_role(operator, required)) }
}

pub(crate) fn missing_role(operator: &Operator, required: OperatorRole) -> AdminError {
    AdminError::forbidden(format!(
        "{} has the role {}; this request requires {required}",
        operator.name, operator.role
    ))
    .hint("create a token with that role: `trued token create`")
}

/// Returns `did you mean x?` if a known name is similar to the unknown one.
pub fn did_you_mean<'a>(unknown: &str, known: impl Iterator<Item = &'a str>) -> Option<String> {
    nearest(unknown, known).map(|name| format!("did you mean {name}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn invalid_statement_is_not_an_outage() {
        let pool = sqlx::SqlitePool::connect("sqlite::memory:").await.unwrap();
        let source = sqlx::query("SELECT no_such").execute(&pool).await.unwrap_err();
        let problem =
            AdminError::from(DatabaseError::Sql { context: "reading goals".into(), source });
        assert_eq!(problem.kind, ErrorKind::Failed);
    }

    #[test]
    fn request_that_can_never_fit_in_memory_is_not_an_outage() {
        assert_eq!(AdminError::from(MemoryError::TooLarge(1)).kind, ErrorKind::BadRequest);
    }

    #[test]
    fn database_error_hint_includes_url_flag() {
        let db_error = DatabaseError::Sql {
            context: "reading goals".into(),
            source: sqlx::Error::PoolTimedOut,
        };
        let problem = AdminError::from(db_error);
        assert_eq!(problem.kind, ErrorKind::Unavailable);
        let hint = problem.hint.unwrap();
        // Without the flag, `trued migrate` uses only the configured database.
        assert!(hint.contains("`trued migrate --check --database-url URL`"), "{hint}");
        assert!(hint.contains("sqlite:DIR/trued.db"), "{hint}");
    }
}
