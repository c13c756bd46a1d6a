//! Errors of admin operations, and shared input validation.

use trued_db::DatabaseError;
use trued_db::error::format_chain;
use trued_goals::diagnostic::nearest;
use trued_model::push::RefUpdateError;

/// The category of an [`AdminError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request is invalid.
    BadRequest,
    /// The resource does not exist.
    NotFound,
    /// The request conflicts with the current state.
    Refused,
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
    /// The category of the error.
    pub kind: ErrorKind,
    /// Human-readable description of the error.
    pub message: String,
    /// Suggested next step.
    pub hint: Option<String>,
    /// Whether the database connection was lost during the operation.
    pub connection_lost: bool,
}

impl AdminError {
    fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), hint: None, connection_lost: false }
    }

    /// The request is invalid.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::BadRequest, message)
    }

    /// The resource does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    /// The request conflicts with the current state.
    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Refused, message)
    }

    /// The request would put data at risk.
    pub fn unsafe_now(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unsafe, message)
    }

    /// An internal error occurred.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Failed, message)
    }

    /// The service is temporarily unavailable.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, message)
    }

    /// Adds a suggested next step.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

impl From<RefUpdateError> for AdminError {
    fn from(error: RefUpdateError) -> Self {
        Self::refused(error.to_string())
    }
}

impl From<DatabaseError> for AdminError {
    fn from(error: DatabaseError) -> Self {
        match &error {
            DatabaseError::Rejected(message) => Self::refused(message.clone()),
            DatabaseError::Sql { .. } if error.is_disk_full() => Self::failed(format_chain(&error))
                .hint("nothing was changed: free up space on the database disk, then try again"),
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

/// Maximum length of a reason in bytes. Reasons are stored and displayed with the change.
pub(super) const MAX_REASON_BYTES: usize = 2_000;

/// Trims and validates the mandatory reason for a change.
pub(super) fn reason(reason: &str) -> Result<&str, AdminError> {
    let reason = reason.trim();
    if reason.is_empty() {
        return Err(AdminError::bad_request("a reason is required for the audit log".to_owned()));
    }
    if reason.len() > MAX_REASON_BYTES {
        return Err(AdminError::bad_request(format!(
            "the reason exceeds {MAX_REASON_BYTES} bytes"
        )));
    }
    Ok(reason)
}

/// Returns `did you mean x?` if a known name is similar to the unknown one.
#[must_use]
pub fn did_you_mean<'a>(unknown: &str, known: impl Iterator<Item = &'a str>) -> Option<String> {
    nearest(unknown, known).map(|name| format!("did you mean {name}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_error_hint_includes_url_flag() {
        let db_error =
            DatabaseError::Sql { context: "reading goals", source: sqlx::Error::PoolTimedOut };
        let problem = AdminError::from(db_error);
        assert_eq!(problem.kind, ErrorKind::Unavailable);
        let hint = problem.hint.unwrap();
        // Without the flag, `trued migrate` uses only the configured database.
        assert!(hint.contains("`trued migrate --check --database-url URL`"), "{hint}");
        assert!(hint.contains("sqlite:DIR/trued.db"), "{hint}");
    }
}
