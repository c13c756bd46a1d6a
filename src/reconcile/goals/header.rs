//! Parses the header of a goal file: the `-- key: value` lines at its start.
//!
//! The header ends at the first empty comment, empty line or non-comment line. A header line that
//! is not `key: value` is an error, and so is a known key after the header. A typo must never
//! silently turn a setting into a comment. A title and empty lines may precede the header.

use std::ops::Range;

use super::diagnostic::{Diagnostic, did_you_mean, position};
use super::value::Unit;

/// All keys, in documentation order.
pub const KEYS: [&str; 15] = [
    "summary", "kind", "repair", "param", "mode", "window", "severity", "breaker", "budget",
    "batch", "schedule", "timeout", "triggers", "requires", "class",
];

/// Keys that a writer may expect, and why each is not needed.
const NEEDLESS_KEYS: [(&str, &str); 10] = [
    ("goal", "a goal has the name of its file"),
    ("name", "a goal has the name of its file"),
    ("subject", "the returned columns give the subject"),
    ("population", "the subject gives the population, and `requires` turns a goal off"),
    ("reason", "the summary gives the reason, unless the query returns a `reason` column"),
    ("health", "`severity` takes these values"),
    ("scope", "to see only degraded repositories, read the view `candidate_redundancy`"),
    ("recheck", "the query itself is run for the subject before each repair"),
    ("max-rows", "`batch` limits the rows of an evaluation"),
    ("for", "to delay a repair, compare a time with :now in the query"),
];

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Key names common in other tools, and their equivalents here.
const KEY_ALIASES: [(&str, &str); 4] = [
    ("description", "summary"),
    ("title", "summary"),
    ("cron", "schedule"),
    ("interval", "schedule"),
];

/// Key of lint directives. It may appear on any comment line, any number of times.
const LINT: &str = "lint";

/// Error for text above the header.
const HEADER_FIRST_HINT: &str =
    "header lines begin with `--` in the first column, and only comments may precede them";

/// One `-- key: value` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeaderLine<'a> {
    pub key: &'a str,
    /// The trimmed value.
    pub value: &'a str,
    /// Byte offset of the key in the file.
    pub key_offset: usize,
    /// Byte offset of the value in the file.
    pub value_offset: usize,
}

/// The parsed header of a goal file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header<'a> {
    /// Header lines in file order.
    pub lines: Vec<HeaderLine<'a>>,
    /// Offset of the first byte after the header.
    pub end: usize,
}

/// Parses the header at the start of `text`.
pub fn read(text: &str) -> Result<Header<'_>, Diagnostic> {
    let start = text.len() - text.trim_start_matches(BYTE_ORDER_MARK).len();
    let mut header = Header { lines: Vec::new(), end: start };
    for range in line_ranges(text).skip(count_title_lines(text)) {
        let line = &text[range.clone()];
        let Some(comment) = line.strip_prefix("--").map(str::trim) else { break };
        if comment.is_empty() || (header.lines.is_empty() && is_prose(comment)) {
            break;
        }

        let parsed = parse_line(text, range.start, line)?;
        if parsed.key != LINT {
            check_known_key(&parsed)?;
        }
        if !matches!(parsed.key, "param" | LINT)
            && header.lines.iter().any(|other| other.key == parsed.key)
        {
            return Err(Diagnostic::new(
                parsed.key_offset,
                format!("duplicate key {}: remove one line", parsed.key),
            ));
        }
        header.end = range.end;
        header.lines.push(parsed);
    }
    reject_keys_in_block_comments(text)?;
    reject_late_keys(text, &header)?;
    Ok(header)
}

/// Returns the lines above the query, and for each whether it is part of a block comment.
fn preamble(text: &str) -> impl Iterator<Item = (Range<usize>, bool)> + '_ {
    let mut is_open = false;
    line_ranges(text).map_while(move |range| {
        let line = text[range.clone()].trim();
        let is_block = is_open || line.starts_with("/*");
        is_open = is_block && !line.contains("*/");
        (is_block || line.is_empty() || line.starts_with("--")).then_some((range, is_block))
    })
}

/// Counts the comments and empty lines above the first line that sets a key.
fn count_title_lines(text: &str) -> usize {
    let comments = || {
        preamble(text).map(|(range, is_block)| {
            text[range].strip_prefix("--").filter(|_| !is_block).map_or("", str::trim)
        })
    };
    let sets_key = |comment: &str| {
        comment.split_once([':', '=']).is_some_and(|(key, _)| is_near_key(key.trim()))
    };
    // A mistyped line must not pass for a part of the title.
    let starts_header = |comment: &str| sets_key(comment) || !is_prose(comment);
    comments().position(starts_header).filter(|_| comments().any(sets_key)).unwrap_or(0)
}

fn reject_keys_in_block_comments(text: &str) -> Result<(), Diagnostic> {
    for (range, _) in preamble(text).filter(|(_, is_block)| *is_block) {
        let line = &text[range.clone()];
        let comment = line.split("*/").next().unwrap_or_default();
        let comment = comment.trim_start_matches(['/', '*', ' ', '\t']).trim_end();
        // A summary that is ignored changes nothing.
        if let Some(key) = key_of(comment).filter(|key| is_known_key(key) && *key != "summary") {
            let line = comment.trim_start_matches(['-', ' ']);
            let message = format!("key {key} would be ignored in /* */: write `-- {line}`");
            return Err(Diagnostic::new(range.start, message));
        }
    }
    Ok(())
}

/// Whether the first comment of a file is not meant as a header line, not even a mistyped one.
fn is_prose(comment: &str) -> bool {
    let end = comment.find([' ', '\t', ':', '=']).unwrap_or(comment.len());
    let (word, rest) = comment.split_at(end);
    let has_value = rest.trim_start().starts_with([':', '=']) && !rest.starts_with("://");
    let is_like_key = word.starts_with(char::is_lowercase) || is_near_key(word);
    !(is_known_key(word) || (has_value && is_like_key))
}

/// Whether a word is a key, apart from its case and one typo.
fn is_near_key(word: &str) -> bool {
    KEYS.iter().any(|key| strsim::osa_distance(&word.to_lowercase(), key) <= 1)
}

/// Whether any comment sets a header key, which tells a goal from other SQL.
pub fn has_key(text: &str) -> bool {
    let mut lines = line_ranges(text).map(|range| &text[range]);
    lines.any(|line| line.starts_with("--") && key_of(line).is_some_and(is_known_key))
}

/// Returns a parameter's value as written in the file.
pub fn param<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    value(text, &format!("param.{name}"))
}

/// Returns the value of a header key, or of `param.NAME`, as written in the file.
pub fn value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    read(text).ok()?.lines.iter().find_map(|line| {
        if line.key != "param" {
            return (line.key == key).then_some(line.value);
        }
        let (name, value) = line.value.split_once('=')?;
        (key.strip_prefix("param.")? == name.trim()).then_some(value.trim_start())
    })
}

/// Whether `name` is a valid parameter name.
pub fn is_valid_param_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    name.starts_with(|c: char| c.is_ascii_lowercase()) && name.chars().all(is_plain)
}

/// Returns the byte range of each line, without its line ending or a byte order mark.
fn line_ranges(text: &str) -> impl Iterator<Item = Range<usize>> + '_ {
    let content = text.trim_start_matches(BYTE_ORDER_MARK);
    let mut at = text.len() - content.len();
    content.split_inclusive('\n').map(move |line| {
        let start = at;
        at += line.len();
        start..start + line.trim_end_matches(['\n', '\r']).len()
    })
}

fn parse_line<'a>(
    text: &'a str,
    start: usize,
    line: &'a str,
) -> Result<HeaderLine<'a>, Diagnostic> {
    let comment_start = line.find("--").map_or(0, |at| at + 2);
    let comment = &line[comment_start..];
    let key_offset = start + comment_start + (comment.len() - comment.trim_start().len());
    let malformed = || Diagnostic::new(key_offset, malformed_line_message(comment));

    let (key, value) = comment.split_once(':').ok_or_else(malformed)?;
    let key = key.trim();
    if key.is_empty() || !key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_')) {
        return Err(malformed());
    }
    let value_offset = start + line.len() - value.trim_start().len();
    debug_assert!(text.is_char_boundary(value_offset));
    Ok(HeaderLine { key, value: value.trim(), key_offset, value_offset })
}

/// Explains the syntax of a header line, with the fix for one such as `-- kind = placement`.
fn malformed_line_message(comment: &str) -> String {
    if let Some((key, value)) = comment.split_once('=')
        && is_known_key(key.trim())
    {
        return format!(
            "a header line is `-- key: value`: write `-- {}: {}`",
            key.trim(),
            value.trim()
        );
    }
    "a header line is `-- key: value`; end the header with an empty `--` line and put comments \
     after it"
        .to_owned()
}

fn is_known_key(key: &str) -> bool {
    KEYS.contains(&key)
}

fn check_known_key(line: &HeaderLine<'_>) -> Result<(), Diagnostic> {
    if is_known_key(line.key) {
        return Ok(());
    }

    if let Some((key, why)) = NEEDLESS_KEYS.iter().find(|(key, _)| *key == line.key) {
        let message = format!("unknown key \"{key}\"; remove the line: {why}");
        return Err(Diagnostic::new(line.key_offset, message));
    }
    let near = match KEY_ALIASES.iter().find(|(alias, _)| *alias == line.key) {
        Some((_, key)) => format!("; did you mean \"{key}\"?"),
        None => did_you_mean(line.key, KEYS),
    };
    let hint = if near.is_empty() { param_hint(line) } else { near };
    let message = format!("unknown key \"{}\"{hint} (keys: {})", line.key, KEYS.join(", "));
    Err(Diagnostic::new(line.key_offset, message))
}

/// Returns a hint for a parameter written as a key, such as `size: 1GiB`.
fn param_hint(line: &HeaderLine<'_>) -> String {
    if is_valid_param_name(line.key) && Unit::of(line.value).is_some() {
        format!("; a parameter is written `-- param: {} = {}`", line.key, line.value)
    } else {
        String::new()
    }
}

/// Rejects known keys after the header, where they would be silently ignored.
fn reject_late_keys(text: &str, header: &Header<'_>) -> Result<(), Diagnostic> {
    let has_header = !header.lines.is_empty();
    let mut in_query = false;
    let later_lines =
        || line_ranges(text).skip_while(|range| has_header && range.end <= header.end);
    for range in later_lines() {
        let line = &text[range.clone()];
        let trimmed = line.trim();
        let is_comment = trimmed.starts_with("--");
        let at = |key: &str| range.start + line.find(key).unwrap_or(0);
        // No query starts with `#`, but comments in many other formats do.
        if let Some(intended) = trimmed.strip_prefix('#')
            && !in_query
        {
            let message =
                format!("comments begin with `--`, not #: write `-- {}`", intended.trim());
            return Err(Diagnostic::new(at("#"), message));
        }
        let may_be_header = !has_header && !in_query;
        let is_key =
            |key: &&str| is_known_key(key) || *key == LINT || (may_be_header && is_near_key(key));
        match key_of(trimmed).filter(is_key) {
            Some(LINT) if is_comment => {}
            Some(key) if is_comment && !has_header => {
                let message = format!("key {key} would be ignored: {HEADER_FIRST_HINT}");
                return Err(Diagnostic::new(at(key), message));
            }
            Some(key) if is_comment => {
                let header_end_hint = if in_query {
                    String::new()
                } else {
                    header_end_hint(text, later_lines().next())
                };
                let message = format!(
                    "key {key} appears after the end of the header and would be \
                     ignored{header_end_hint}"
                );
                return Err(Diagnostic::new(at(key), message));
            }
            Some(key) if !in_query => {
                let message = format!(
                    "this line is missing `--`: write `-- {}`",
                    trimmed.trim_start_matches('-').trim()
                );
                return Err(Diagnostic::new(at(key), message));
            }
            _ => in_query |= !is_comment && !trimmed.is_empty() && !trimmed.starts_with("/*"),
        }
    }
    Ok(())
}

/// Returns the text that a line has in the place of a key.
fn key_of(line: &str) -> Option<&str> {
    line.trim_start_matches('-').split_once(':').map(|(key, _)| key.trim())
}

/// Returns a hint that names the line that ended the header.
fn header_end_hint(text: &str, first: Option<Range<usize>>) -> String {
    let Some(range) = first else { return String::new() };
    let number = position(text, range.start).line;
    match text.get(range).unwrap_or_default().trim() {
        "" => format!("; the header ends at empty line {number}: remove that line"),
        "--" => format!(
            "; the header ends at the empty `--` on line {number}: move the key above that line"
        ),
        _ => String::new(),
    }
}
