//! Formats an error and its causes as one line.

use std::error::Error;

use trued_model::humanize::join_causes;

/// Like [`trued_model::humanize::error_chain`], but keeps only the engine's message of a failed
/// statement. sqlx would add a prefix and a line number in PostgreSQL's source code.
pub fn format_chain(error: &(dyn Error + 'static)) -> String {
    let mut messages = Vec::new();
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(sqlx::Error::Database(error)) = cause.downcast_ref::<sqlx::Error>() {
            messages.push(error.message().to_owned());
            break;
        }
        messages.push(cause.to_string());
        next = cause.source();
    }
    join_causes(messages.into_iter())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DatabaseError;

    #[test]
    fn omits_repeated_cause() {
        let source = sqlx::Error::Io(std::io::Error::other("connection reset"));
        let error = DatabaseError::Sql { context: "reading rows", source };
        let message = format_chain(&error);
        assert_eq!(message.matches("connection reset").count(), 1, "{message}");
        assert!(message.starts_with("reading rows: "), "{message}");
    }

    #[tokio::test]
    async fn strips_sqlx_prefix_from_engine_message() {
        let pool = sqlx::SqlitePool::connect("sqlite::memory:").await.unwrap();
        let source = sqlx::query("SELECT no_such").execute(&pool).await.unwrap_err();
        let message = format_chain(&DatabaseError::Sql { context: "reading rows", source });
        assert_eq!(message, "reading rows: no such column: no_such");
    }
}
