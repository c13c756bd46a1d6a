//! Positions in goal files, errors that refer to them, and spelling suggestions.
//!
//! Every error has a 1-based line and character column in the original *file*, regardless of how
//! the text was transformed before it reached the engine.

use std::path::{Path, PathBuf};

use super::sqlstate;

/// An error at a position in a file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}:{line}:{column}: {message}", path.display())]
pub struct GoalFileError {
    pub path: PathBuf,
    /// Line number, starting at 1.
    pub line: usize,
    /// Column in characters, starting at 1.
    pub column: usize,
    /// Description of the error and its fix.
    pub message: String,
}

/// An error at a byte offset. The caller adds the file name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic {
    /// Offset in the file, in bytes.
    pub offset: usize,
    pub message: String,
    /// Whether the message already includes a SQLSTATE code.
    has_code: bool,
}

impl Diagnostic {
    /// Creates an error without a code.
    pub fn new(offset: usize, message: impl Into<String>) -> Self {
        Self { offset, message: message.into(), has_code: false }
    }

    /// Creates an error with a SQLSTATE code and a hint.
    pub fn with_code(offset: usize, problem: &str, code: &str, hint: &str) -> Self {
        Self { offset, message: sqlstate::message(problem, code, hint), has_code: true }
    }

    /// Prefixes the message with a header key.
    pub fn for_key(self, key: &str) -> Self {
        Self { message: format!("{key}: {}", self.message), ..self }
    }

    /// Appends `code` unless the message already has one.
    pub fn or_code(self, code: &str) -> Self {
        if self.has_code {
            self
        } else {
            Self { message: format!("{} ({code})", self.message), has_code: true, ..self }
        }
    }

    /// Resolves the offset to a line and column in a file.
    pub fn in_file(self, path: &Path, text: &str) -> GoalFileError {
        let Position { line, column } = position(text, self.offset);
        GoalFileError { path: path.to_owned(), line, column, message: self.message }
    }
}

/// Builds an error about a whole file, such as a missing one. It is positioned at the start, so
/// that editors and log rules see a single format.
pub fn whole_file_error(path: &Path, problem: &str, code: &str, hint: &str) -> GoalFileError {
    Diagnostic::with_code(0, problem, code, hint).in_file(path, "")
}

/// Decodes file contents, or reports the position of the first invalid byte.
pub fn utf8(path: &Path, bytes: Vec<u8>) -> Result<String, GoalFileError> {
    String::from_utf8(bytes).map_err(|error| {
        let hint = "save the whole file as UTF-8";
        let diagnostic = Diagnostic::with_code(
            error.utf8_error().valid_up_to(),
            "the file is not valid UTF-8",
            sqlstate::ENCODING,
            hint,
        );
        diagnostic.in_file(path, &String::from_utf8_lossy(error.as_bytes()))
    })
}

/// Both count from 1. The column counts characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    pub line: usize,
    pub column: usize,
}

/// Returns the line and column of a byte offset, clamped to the end of the text.
pub fn position(text: &str, offset: usize) -> Position {
    let mut end = offset.min(text.len());
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    let before = &text[..end];
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    Position {
        line: before.matches('\n').count() + 1,
        column: before[line_start..].chars().count() + 1,
    }
}

/// Below this [`similarity`], a suggestion is more likely to mislead than to help.
const MIN_SIMILARITY: f64 = 0.82;
/// Lowest [`similarity`] of a word with one wrong letter.
const TYPO_SIMILARITY: f64 = 0.95;
/// Lowest [`similarity`] of an abbreviation.
const ABBREVIATION_SIMILARITY: f64 = 0.85;
const MIN_ABBREVIATION_LEN: usize = 4;

/// Returns the known word that a mistyped word most likely meant.
pub fn nearest<'a>(word: &str, known_words: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let lower = word.to_lowercase();
    known_words
        .into_iter()
        .filter(|known| *known != word)
        .map(|known| (similarity(&lower, &known.to_lowercase()), known))
        .filter(|(similarity, _)| *similarity >= MIN_SIMILARITY)
        .max_by(|(left, _), (right, _)| left.total_cmp(right))
        .map(|(_, known)| known)
}

/// Common synonyms and the names used here.
const SYNONYMS: [(&str, &str); 9] = [
    ("size", "bytes"),
    ("size_bytes", "bytes"),
    ("size_in_bytes", "bytes"),
    ("repo_size", "bytes"),
    ("repository_size", "bytes"),
    ("disk_size", "bytes"),
    ("disk_usage", "bytes"),
    ("deleted", "removed"),
    ("deleted_at", "removed_at"),
];

/// Returns this project's name for a known synonym.
fn synonym(word: &str) -> Option<&'static str> {
    SYNONYMS.iter().find(|(other, _)| *other == word).map(|(_, ours)| *ours)
}

/// Scores similarity from 0 to 1. One-letter typos and abbreviations such as `repo_id` score high
/// regardless of edit distance.
fn similarity(word: &str, known: &str) -> f64 {
    let is_typo = strsim::osa_distance(word, known) == 1;
    let without_digits = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    if word != known && without_digits(word) == without_digits(known) {
        // Different numbers name different things: `fs-4` is not a typo for `fs-77`.
        return if is_typo { TYPO_SIMILARITY } else { 0.0 };
    }

    let spelling = strsim::jaro_winkler(word, known);
    let is_timestamp =
        word.strip_suffix("_on").is_some_and(|stem| known.strip_suffix("_at") == Some(stem));
    if synonym(word) == Some(known) {
        1.0
    } else if is_timestamp || is_typo {
        spelling.max(TYPO_SIMILARITY)
    } else if is_abbreviation(word, known) {
        spelling.max(ABBREVIATION_SIMILARITY)
    } else {
        spelling
    }
}

/// Whether the shorter word is the longer one with letters other than the first left out.
fn is_abbreviation(word: &str, known: &str) -> bool {
    let (short, long) = if word.len() < known.len() { (word, known) } else { (known, word) };
    let mut remaining = long.chars();
    short.len() >= MIN_ABBREVIATION_LEN
        && short.chars().next() == long.chars().next()
        && short.chars().all(|letter| remaining.any(|other| other == letter))
}

/// Returns `; did you mean "x"?`, or an empty string.
pub fn did_you_mean<'a>(word: &str, known_words: impl IntoIterator<Item = &'a str>) -> String {
    nearest(word, known_words)
        .map_or_else(String::new, |near| format!("; did you mean \"{near}\"?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_one_based_characters() {
        assert_eq!(position("aß\ncd", 0), Position { line: 1, column: 1 });
        assert_eq!(position("aß\ncd", 3), Position { line: 1, column: 3 });
        assert_eq!(
            position("aß\ncd", 2),
            Position { line: 1, column: 2 },
            "an offset inside a character maps to its start"
        );
        assert_eq!(position("aß\ncd", 4), Position { line: 2, column: 1 });
        assert_eq!(position("aß\ncd", 99), Position { line: 2, column: 3 });
    }

    #[test]
    fn invalid_utf8_reports_position() {
        let read = |bytes: &[u8]| {
            utf8(Path::new("x.sql"), bytes.to_vec()).map_err(|error| error.to_string())
        };
        assert_eq!(read(b"a\nb\n"), Ok("a\nb\n".to_owned()));
        let expected =
            "x.sql:2:2: the file is not valid UTF-8 (22021); save the whole file as UTF-8";
        assert_eq!(read(b"a\nb\xffc\n"), Err(expected.to_owned()));
    }

    #[test]
    fn suggests_only_similar_words() {
        assert_eq!(nearest("repo_id", ["repository_id", "fileserver_id"]), Some("repository_id"));
        assert_eq!(nearest("rack", ["rack_id", "name"]), Some("rack_id"));
        assert_eq!(nearest("xyzzy", ["rack_id", "name"]), None);
        assert_eq!(nearest("deleted_at", ["created_at", "removed_at"]), Some("removed_at"));
        assert_eq!(nearest("repository_size", ["repository_id", "bytes"]), Some("bytes"));
        assert_eq!(nearest("removed_on", ["removed_name", "removed_at"]), Some("removed_at"));
        assert_eq!(nearest("fs-77", ["fs-4", "fs-12"]), None, "a different number is not a typo");
        assert_eq!(nearest("fs-77", ["fs-4", "fs-7"]), Some("fs-7"), "one extra digit is a typo");
    }
}
