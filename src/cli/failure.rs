//! Exit codes, and the error type that carries one.

use super::args::slips::with_reason;
use super::output::escape_control_chars;
use trued_config::ConfigError;
use trued_db::{DatabaseError, error};
use trued_api::ListenError;
use sqlx::error::DatabaseError as _;
use sqlx::postgres::PgDatabaseError;
use sqlx::sqlite::SqliteError;

/// Process exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Success.
    Done = 0,
    /// General failure.
    Failed = 1,
    /// Invalid usage or configuration.
    Usage = 2,
    /// Findings are open.
    Open = 3,
    /// The operation was rejected as unsafe.
    Unsafe = 4,
    /// The API, the database or an agent is unreachable.
    Unreachable = 5,
    /// The wait timed out; the operation continues.
    TimedOut = 6,
    /// A goal's state is unknown.
    Unknown = 7,
}

/// A command error with an exit code and an optional hint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CliError {
    /// Exit code of the process.
    pub exit: Exit,
    /// Error message.
    pub message: String,
    /// Suggested next step.
    pub hint: Option<String>,
}

impl CliError {
    /// Creates an error without a hint.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into(), hint: None }
    }

    /// Creates a usage error.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates a usage error for a missing `--reason`. The hint shows the corrected command line.
    pub fn missing_reason(message: impl Into<String>) -> Self {
        let line = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
        Self::usage(message).hint(format!("try: {}", with_reason(line)))
    }

    /// Adds a hint.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

/// Returns the exit code of the first error in the chain that has one.
#[must_use]
pub fn exit_code_of(error: &anyhow::Error) -> Exit {
    for cause in error.chain() {
        if let Some(failure) = cause.downcast_ref::<CliError>() {
            return failure.exit;
        }
        if cause.is::<ConfigError>() || cause.is::<ListenError>() {
            return Exit::Usage;
        }
        match cause.downcast_ref::<DatabaseError>() {
            Some(DatabaseError::SchemaVersion(_)) => return Exit::Usage,
            Some(error) if error.is_connection_lost() => return Exit::Unreachable,
            Some(DatabaseError::Sql { source, .. }) if is_database_unreachable(source) => return Exit::Unreachable,
            Some(DatabaseError::Sql { source, .. }) if is_unusable_sqlite_file(source) => return Exit::Usage,
            _ => {}
        }
    }
    Exit::Failed
}

/// Whether the database server is unreachable or rejects connections.
fn is_database_unreachable(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(_) | sqlx::Error::PoolTimedOut | sqlx::Error::Tls(_) => true,
        sqlx::Error::Database(error) => {
            error.try_downcast_ref::<PgDatabaseError>().is_some_and(|error| is_connection_error_code(error.code()))
        }
        _ => false,
    }
}

/// Matches the PostgreSQL error codes for connection failure, failed authentication, missing
/// database, too many connections, and server startup or shutdown.
fn is_connection_error_code(code: &str) -> bool {
    code.starts_with("08")
        || code.starts_with("28")
        || code.starts_with("57P")
        || matches!(code, "3D000" | "53300")
}

/// Whether the SQLite file cannot be opened, is read-only or is not a database.
fn is_unusable_sqlite_file(error: &sqlx::Error) -> bool {
    let sqlx::Error::Database(error) = error else { return false };
    let Some(error) = error.try_downcast_ref::<SqliteError>() else { return false };
    // The low byte is the primary result code; the higher bits extend it.
    let code = error.code().and_then(|code| code.parse::<i32>().ok()).map(|code| code & 0xff);
    matches!(code, Some(8 | 14 | 26))
}

/// Prints the error chain on one line, followed by the hint.
pub fn print(error: &anyhow::Error) {
    eprintln!("trued: {}", escape_control_chars(&format_chain(error)));
    let hint = error.chain().find_map(|cause| cause.downcast_ref::<CliError>()?.hint.as_ref());
    if let Some(hint) = hint {
        eprintln!("hint: {}", escape_control_chars(hint));
    }
}

/// Formats the error chain on one line.
#[must_use]
pub fn format_chain(error: &anyhow::Error) -> String {
    error::format_chain(error.as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::Context as _;

    #[test]
    fn finds_exit_code_in_error_chain() {
        let error =
            Err::<(), _>(CliError::new(Exit::Unreachable, "no response")).context("asking").unwrap_err();
        assert_eq!(exit_code_of(&error), Exit::Unreachable);
        assert_eq!(format_chain(&error), "asking: no response");
        assert_eq!(exit_code_of(&anyhow::anyhow!("something")), Exit::Failed);
        let newer = anyhow::Error::from(DatabaseError::SchemaVersion("newer".into()));
        assert_eq!(exit_code_of(&newer), Exit::Usage);
    }

    #[test]
    fn distinguishes_connection_errors_from_statement_errors() {
        for code in ["08006", "28P01", "28000", "3D000", "53300", "57P03"] {
            assert!(is_connection_error_code(code), "{code}");
        }
        for code in ["40001", "42P01", "57014", "53100"] {
            assert!(!is_connection_error_code(code), "{code}");
        }
    }
}
