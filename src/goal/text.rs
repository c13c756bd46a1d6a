//! Places in a goal's file, and errors that name them.
//!
//! Every error about a goal's text carries line and column in the *file*, counted in
//! characters from 1, whatever was cut out of the file before an engine saw it.

use super::sqlstate;
use std::path::{Path, PathBuf};

/// What is wrong with a file, and where.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}:{line}:{column}: {message}", path.display())]
pub struct FileError {
    /// The file.
    pub path: PathBuf,
    /// From 1.
    pub line: usize,
    /// In characters, from 1.
    pub column: usize,
    /// What is wrong, and what would be right.
    pub message: String,
}

/// What is wrong at a byte of a text; the file's name is added by who knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct At {
    /// Offset in the file, in bytes.
    pub offset: usize,
    /// What is wrong.
    pub message: String,
    /// Whether the message has its SQLSTATE.
    coded: bool,
}

impl At {
    /// An error at an offset.
    pub fn new(offset: usize, message: impl Into<String>) -> Self {
        Self { offset, message: message.into(), coded: false }
    }

    /// What is refused of a query at an offset: with its code, and what to do.
    #[must_use]
    pub fn refused(offset: usize, what: &str, code: &str, hint: &str) -> Self {
        Self { offset, message: sqlstate::said(what, code, hint), coded: true }
    }

    /// The same, said of a key of the header.
    #[must_use]
    pub fn of_key(self, key: &str) -> Self {
        Self { message: format!("{key}: {}", self.message), ..self }
    }

    /// The same, with this code at its end where it has none.
    #[must_use]
    pub fn or_code(self, code: &str) -> Self {
        if self.coded {
            self
        } else {
            Self { message: format!("{} ({code})", self.message), coded: true, ..self }
        }
    }

    /// The error with its file's name, line and column.
    #[must_use]
    pub fn in_file(self, path: &Path, text: &str) -> FileError {
        let (line, column) = position(text, self.offset);
        FileError { path: path.to_owned(), line, column, message: self.message }
    }
}

/// What is wrong with a file as a whole, such as that it is gone: told at its beginning, so that whoever reads errors,
/// an editor or a rule over logs, meets one form.
#[must_use]
pub fn of_whole(path: &Path, what: &str, code: &str, hint: &str) -> FileError {
    At::refused(0, what, code, hint).in_file(path, "")
}

/// What was read of a file as text.
///
/// # Errors
/// At the first byte that is none.
pub fn utf8(path: &Path, bytes: Vec<u8>) -> Result<String, FileError> {
    String::from_utf8(bytes).map_err(|error| {
        let hint = "save the whole file, as UTF-8";
        let at =
            At::refused(error.utf8_error().valid_up_to(), "it is not UTF-8 text", sqlstate::ENCODING, hint);
        at.in_file(path, &String::from_utf8_lossy(error.as_bytes()))
    })
}

/// Line and column of an offset in bytes; an offset past the end is the end.
#[must_use]
pub fn position(text: &str, offset: usize) -> (usize, usize) {
    let mut end = offset.min(text.len());
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    let before = &text[..end];
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    (before.matches('\n').count() + 1, before[line_start..].chars().count() + 1)
}

/// As a shell takes it for one word.
#[must_use]
pub fn quoted(text: &str) -> String {
    let is_plain = |c: char| !c.is_whitespace() && !"<>|&;()$*'\"".contains(c);
    let quote = if text.contains('\'') { '"' } else { '\'' };
    if text.chars().all(is_plain) { text.to_owned() } else { format!("{quote}{text}{quote}") }
}

/// The candidate that a mistyped word was probably meant to be.
#[must_use]
pub fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let lower = word.to_lowercase();
    candidates
        .into_iter()
        .filter(|candidate| *candidate != word)
        .map(|candidate| (likeness(&lower, &candidate.to_lowercase()), candidate))
        .filter(|(likeness, _)| *likeness >= 0.82)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, candidate)| candidate)
}

/// Words that people use for what is called otherwise here.
const ALSO: [(&str, &str); 9] = [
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

/// What is called so elsewhere, as it is called here; none: nothing is known to be.
#[must_use]
pub fn otherwise(word: &str) -> Option<&'static str> {
    ALSO.iter().find(|(other, _)| *other == word).map(|(_, ours)| *ours)
}

/// 1 for the same; a letter off or an abbreviation (`repo_id`) is near, whatever the spelling's distance says.
fn likeness(word: &str, candidate: &str) -> f64 {
    let letters = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    if word != candidate && letters(word) == letters(candidate) {
        // Another number is another thing: `fs-4` is no slip for `fs-77`.
        return if strsim::osa_distance(word, candidate) == 1 { 0.95 } else { 0.0 };
    }
    let spelling = strsim::jaro_winkler(word, candidate);
    let (short, long) = if word.len() < candidate.len() { (word, candidate) } else { (candidate, word) };
    let is_moment = word.strip_suffix("_on").is_some_and(|stem| candidate.strip_suffix("_at") == Some(stem));
    let mut letters = long.chars();
    let abbreviates = short.len() >= 4
        && short.chars().next() == long.chars().next()
        && short.chars().all(|letter| letters.any(|one| one == letter));
    match () {
        () if otherwise(word) == Some(candidate) => 1.0,
        () if is_moment || strsim::osa_distance(word, candidate) == 1 => spelling.max(0.95),
        () if abbreviates => spelling.max(0.85),
        () => spelling,
    }
}

/// `; did you mean "x"?`, or nothing.
#[must_use]
pub fn did_you_mean<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> String {
    nearest(word, candidates).map_or_else(String::new, |near| format!("; did you mean \"{near}\"?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_counted_in_characters_from_one() {
        assert_eq!(position("aß\ncd", 0), (1, 1));
        assert_eq!(position("aß\ncd", 3), (1, 3));
        assert_eq!(position("aß\ncd", 2), (1, 2), "inside a character is its beginning");
        assert_eq!(position("aß\ncd", 4), (2, 1));
        assert_eq!(position("aß\ncd", 99), (2, 3));
    }

    #[test]
    fn bytes_that_are_no_text_are_told_with_their_place() {
        let read = |bytes: &[u8]| utf8(Path::new("x.sql"), bytes.to_vec()).map_err(|error| error.to_string());
        assert_eq!(read(b"a\nb\n"), Ok("a\nb\n".to_owned()));
        let said = "x.sql:2:2: it is not UTF-8 text (22021); save the whole file, as UTF-8";
        assert_eq!(read(b"a\nb\xffc\n"), Err(said.to_owned()));
    }

    #[test]
    fn near_words_are_offered_and_far_ones_are_not() {
        assert_eq!(nearest("repo_id", ["repository_id", "fileserver_id"]), Some("repository_id"));
        assert_eq!(nearest("rack", ["rack_id", "name"]), Some("rack_id"));
        assert_eq!(nearest("xyzzy", ["rack_id", "name"]), None);
        assert_eq!(nearest("deleted_at", ["created_at", "removed_at"]), Some("removed_at"));
        assert_eq!(nearest("repository_size", ["repository_id", "bytes"]), Some("bytes"));
        assert_eq!(nearest("removed_on", ["removed_name", "removed_at"]), Some("removed_at"));
        assert_eq!(nearest("fs-77", ["fs-4", "fs-12"]), None, "another number is another thing");
        assert_eq!(nearest("fs-77", ["fs-4", "fs-7"]), Some("fs-7"), "a digit too many is a slip");
    }
}
