//! Formats an error and its causes as one line.

use std::error::Error;

/// Joins an error and its causes with colons, omitting causes that repeat earlier text.
pub fn format_chain(error: &(dyn Error + 'static)) -> String {
    let mut line = String::new();
    let mut next = Some(error);
    while let Some(cause) = next {
        // Use only the engine's message. sqlx would add a prefix and a line number in PostgreSQL's
        // source code.
        let engine_message = match cause.downcast_ref() {
            Some(sqlx::Error::Database(error)) => Some(error.message().to_owned()),
            _ => None,
        };
        next = if engine_message.is_some() { None } else { cause.source() };

        let text = engine_message.unwrap_or_else(|| cause.to_string()).replace('\n', " ");
        if line.contains(&text) {
            continue;
        }
        if !line.is_empty() {
            line.push_str(": ");
        }
        line.push_str(&text);
    }
    line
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
