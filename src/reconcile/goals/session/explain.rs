//! Formats a database error for a goal: the position in the file, the engine's message and the
//! nearest known name.

use trued_model::published::is_published;

use super::GoalError;
use crate::Goal;
use crate::data::TABLE_PREFIX;
use crate::diagnostic::did_you_mean;

/// An error that the database returned for a goal's query.
pub struct EngineError {
    /// The engine's message, unchanged.
    pub message: String,
    /// The SQLSTATE, if there is one.
    pub code: Option<String>,
    /// Byte offset in the goal file, if the engine reported a position.
    pub offset: Option<usize>,
    pub hint: Option<String>,
}

/// A column of a table or view, as the catalog lists it.
#[derive(sqlx_macros::FromRow)]
pub struct KnownColumn {
    pub table_name: String,
    pub column_name: String,
}

/// The part of the query that an engine's message names.
enum Culprit<'a> {
    /// An unknown column, possibly qualified.
    Column(&'a str),
    /// An unknown table, possibly qualified.
    Table(&'a str),
    /// An unknown function, an ambiguous column or an invalid token.
    Other(&'a str),
}

impl<'a> Culprit<'a> {
    /// Parses a message from either engine.
    fn parse(message: &'a str) -> Option<Self> {
        let between =
            |prefix: &str, suffix: &str| message.strip_prefix(prefix)?.strip_suffix(suffix);
        // SQLite may append a question about string literals to the name.
        let after = |prefix: &str| message.strip_prefix(prefix)?.split(" - should this be").next();
        let column = after("no such column: ").or_else(|| between("column ", " does not exist"));
        let table = after("no such table: ").or_else(|| between("relation ", " does not exist"));
        let other = after("no such function: ")
            .or_else(|| after("ambiguous column name: "))
            .or_else(|| after("unrecognized token: "))
            .or_else(|| after("permission denied for table "));
        column
            .map(Self::Column)
            .or_else(|| table.map(Self::Table))
            .or_else(|| other.map(Self::Other))
    }

    /// Finds the name in the query text, for errors that have no position.
    fn find(&self, text: &str) -> Option<usize> {
        let (Self::Column(name) | Self::Table(name) | Self::Other(name)) = *self;
        let name = name.trim_matches('"');
        find_word(text, &format!("\"{name}\""))
            .or_else(|| find_word(text, name))
            .or_else(|| find_word(text, unqualified(name)))
    }

    /// Returns a hint such as `; did you mean "x"?`, or an empty string.
    fn suggestion(&self, goal: &Goal, known: &[KnownColumn]) -> String {
        let readable = known.iter().filter(|known| is_published(&known.table_name));
        match *self {
            Self::Column(name) => {
                let in_query = readable.filter(|known| goal.reads(&known.table_name));
                let names = in_query.map(|known| known.column_name.as_str());
                let near = did_you_mean(unqualified(name), names);
                let data = goal.data.tables.iter();
                data.fold(near, |hint, table| format!("{hint}; {}", table.describe_columns()))
            }
            Self::Table(name) if unqualified(name).starts_with(TABLE_PREFIX) => {
                let file = &unqualified(name)[TABLE_PREFIX.len()..];
                format!("; apply data/{file}.csv before the goal, or together with it")
            }
            Self::Table(name) => {
                did_you_mean(unqualified(name), readable.map(|known| known.table_name.as_str()))
            }
            // Plans run on SQLite, so this also reaches the operators of PostgreSQL.
            Self::Other(name) if name.eq_ignore_ascii_case("split_part") => {
                "; for the first segment of a repository's name, use the column owner".to_owned()
            }
            Self::Other(_) => String::new(),
        }
    }
}

fn unqualified(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or(name).trim_matches('"')
}

/// Returns whether the message reports an unknown column or table, so the caller should load the
/// known columns.
pub fn is_unknown_name(message: &str) -> bool {
    matches!(Culprit::parse(message), Some(Culprit::Column(_) | Culprit::Table(_)))
}

/// Formats the error as `file:line:column: message (SQLSTATE); hint`.
pub fn goal_error(goal: &Goal, error: &EngineError, known: &[KnownColumn]) -> GoalError {
    let query = &goal.query;
    let culprit = Culprit::parse(&error.message);
    let offset = error.offset.unwrap_or_else(|| {
        let in_query = culprit.as_ref().and_then(|culprit| culprit.find(&query.text));
        query.file_offset(in_query.unwrap_or(0))
    });
    let code = error.code.as_ref().map(|code| format!(" ({code})")).unwrap_or_default();
    let hint = culprit
        .map(|culprit| culprit.suggestion(goal, known))
        .filter(|suggestion| !suggestion.is_empty())
        .or_else(|| error.hint.as_ref().map(|hint| format!("; {hint}")))
        .unwrap_or_default();
    GoalError::definition(goal.format_error(offset, format!("{}{code}{hint}", error.message)))
}

/// Returns the offset of the first match of [`word_offsets`].
pub fn find_word(text: &str, word: &str) -> Option<usize> {
    word_offsets(text, word).first().copied()
}

/// Returns the byte offsets of `word` as a whole word, ignoring ASCII case.
///
/// Skips comments and string literals, unless `word` is itself a string literal.
pub fn word_offsets(text: &str, word: &str) -> Vec<usize> {
    if word.is_empty() {
        return Vec::new();
    }
    let haystack =
        if word.starts_with('\'') { text.to_owned() } else { blank_comments_and_strings(text) };
    let haystack = haystack.to_ascii_lowercase();
    let word = word.to_ascii_lowercase();

    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    let is_whole_word = |start: &usize| {
        let joins_previous =
            word.starts_with(is_word_char) && haystack[..*start].ends_with(is_word_char);
        let joins_next = word.ends_with(is_word_char)
            && haystack[start + word.len()..].starts_with(is_word_char);
        !joins_previous && !joins_next
    };
    haystack.match_indices(&word).map(|(start, _)| start).filter(is_whole_word).collect()
}

/// Replaces comments and string literals with spaces, preserving byte offsets.
fn blank_comments_and_strings(text: &str) -> String {
    let mut blanked = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let blank_len = match first {
            '-' if rest.starts_with("--") => rest.find('\n').unwrap_or(rest.len()),
            '/' if rest.starts_with("/*") => rest.find("*/").map_or(rest.len(), |end| end + 2),
            '\'' => rest[1..].find('\'').map_or(rest.len(), |end| end + 2),
            _ => {
                blanked.push(first);
                rest = &rest[first.len_utf8()..];
                continue;
            }
        };
        blanked.extend(std::iter::repeat_n(' ', blank_len));
        rest = &rest[blank_len..];
    }
    blanked
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SqlEngine, sqlstate};
    use std::path::Path;

    fn format_error(query: &str, message: &str, hint: Option<&str>) -> String {
        let text = format!("-- summary: X.\n--\n{query}\n");
        let goal = Goal::parse(Path::new("x.sql"), &text, SqlEngine::Sqlite).unwrap();
        let known = [("racks", "id"), ("racks", "name"), ("secrets", "value")];
        let known = known.map(|(table, column)| KnownColumn {
            table_name: table.to_owned(),
            column_name: column.to_owned(),
        });
        let code = sqlstate::from_sqlite(message).map(str::to_owned);
        let error = EngineError {
            message: message.to_owned(),
            code,
            offset: None,
            hint: hint.map(str::to_owned),
        };
        goal_error(&goal, &error, &known).message
    }

    #[test]
    fn suggests_nearest_column_or_table() {
        assert_eq!(
            format_error("SELECT r.nmae AS key FROM racks r", "no such column: r.nmae", None),
            "x.sql:3:8: no such column: r.nmae (42703); did you mean \"name\"?"
        );
        assert_eq!(
            format_error("SELECT name AS key FROM rakcs", "no such table: rakcs", None),
            "x.sql:3:25: no such table: rakcs (42P01); did you mean \"racks\"?"
        );
    }

    #[test]
    fn does_not_suggest_unpublished_tables() {
        assert_eq!(
            format_error("SELECT name AS key FROM secret", "no such table: secret", None),
            "x.sql:3:25: no such table: secret (42P01)"
        );
    }

    #[test]
    fn ignores_comments_and_strings_when_locating_a_name() {
        assert_eq!(
            format_error("SELECT /* f */ 'f' || f(1) AS key", "no such function: f", None),
            "x.sql:3:23: no such function: f (42883)"
        );
    }

    #[test]
    fn passes_other_errors_through_with_the_engine_hint() {
        assert_eq!(
            format_error("SELECT 'a' AS key", "oops", Some("Try this.")),
            "x.sql:3:1: oops; Try this."
        );
    }
}
