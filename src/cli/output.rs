//! Command output: tables, JSON and other formats on stdout, and formatting of times and sizes.
//!
//! Names, reasons and git output are untrusted, so terminal control characters are escaped.

pub mod formats;

use super::args::OutputFormat;
use comfy_table::presets::NOTHING;
use comfy_table::{ContentArrangement, Table};
use formats::OrderedJson;
use serde::Serialize;
use std::io::{ErrorKind, Write as _};
use std::sync::OnceLock;
use trued_model::Timestamp;
use trued_model::humanize::pluralize;
pub use trued_model::humanize::{escape_control_chars, format_duration, format_number, truncate};
pub use trued_model::units::format_rounded_size as size;

/// Maximum characters in a table cell. JSON output is not truncated.
const MAX_CELL_CHARS: usize = 400;

/// The first error from writing to stdout, if any.
static WRITE_ERROR: OnceLock<String> = OnceLock::new();

/// Writes a line with control characters escaped. A broken pipe is not an error.
pub fn line(text: &str) {
    raw_line(&escape_control_chars(text));
}

/// Writes a line without escaping control characters.
pub fn raw_line(text: &str) {
    let write_error = writeln!(std::io::stdout().lock(), "{text}").err();
    if let Some(error) = write_error.filter(|error| error.kind() != ErrorKind::BrokenPipe) {
        let _ = WRITE_ERROR.set(error.to_string());
    }
}

/// Checks that all output was written. Otherwise a file could be truncated, or a secret that is
/// shown once could be lost.
///
/// # Errors
/// Fails if a write to stdout failed.
pub fn check_written() -> anyhow::Result<()> {
    match WRITE_ERROR.get() {
        Some(error) => Err(anyhow::anyhow!("cannot write to standard output: {error}")),
        None => Ok(()),
    }
}

/// Replaces line breaks and tabs with spaces, so that untrusted text cannot forge extra lines.
#[must_use]
pub fn single_line(text: &str) -> String {
    text.replace(['\n', '\r', '\t'], " ")
}

/// Prints a value in the requested format. `table` renders the default format.
///
/// # Errors
/// Fails if the value cannot be serialized as JSON, which does not happen in practice.
pub fn print_value<T: Serialize>(
    output: OutputFormat,
    value: &T,
    table: impl FnOnce() -> String,
) -> anyhow::Result<()> {
    match output {
        OutputFormat::Json => line(&serde_json::to_string_pretty(value)?),
        OutputFormat::Table => line(table().trim_end()),
        OutputFormat::Wide => line(&wide_table(&to_ordered_json(value)?)),
        OutputFormat::Yaml => line(&to_ordered_json(value)?.yaml()),
        OutputFormat::Csv => line(&to_ordered_json(value)?.csv()),
    }
    Ok(())
}

/// Prints a message in the requested format.
///
/// # Errors
/// See [`print_value`].
pub fn print_message(output: OutputFormat, message: &str) -> anyhow::Result<()> {
    print_value(output, &serde_json::json!({ "message": message }), || message.to_owned())
}

fn to_ordered_json(value: &impl Serialize) -> anyhow::Result<OrderedJson> {
    Ok(serde_json::from_str(&serde_json::to_string(value)?)?)
}

/// Renders every JSON field as a table column, with timestamps formatted.
fn wide_table(node: &OrderedJson) -> String {
    let (names, rows) = node.rows();
    let is_timestamp = |name: &str| {
        let last = name.rsplit('.').next().unwrap_or_default();
        last.ends_with("_at") || matches!(last, "now" | "since" | "until" | "health_since")
    };
    let rendered = |name: &String, value: String| match value.parse::<Timestamp>() {
        Ok(at) if is_timestamp(name) => format_utc(at),
        _ => value,
    };
    let rows = rows
        .into_iter()
        .map(|row| names.iter().zip(row).map(|(name, value)| rendered(name, value)).collect());
    let columns: Vec<String> =
        names.iter().map(|name| name.to_uppercase().replace('_', " ")).collect();
    table(&columns.iter().map(String::as_str).collect::<Vec<_>>(), rows)
}

/// Renders a table.
pub fn table(columns: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(columns.iter().copied());
    for row in rows {
        // Keep each row on one line, whatever it contains.
        table.add_row(row.iter().map(|cell| truncate(&single_line(cell), MAX_CELL_CHARS)));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

/// Formats a timestamp in UTC, with its age.
#[must_use]
pub fn format_timestamp(at: Timestamp, now: Timestamp) -> String {
    format!("{} ({} ago)", format_utc(at), format_duration(now - at))
}

/// Formats a future timestamp in UTC, with the time that remains until then.
#[must_use]
pub fn format_deadline(at: Timestamp, now: Timestamp) -> String {
    format!("{} (in {})", format_utc(at), format_duration(at - now))
}

fn format_utc(at: Timestamp) -> String {
    let time = chrono::DateTime::from_timestamp_millis(at).unwrap_or_default();
    time.format("%Y-%m-%d %H:%M:%SZ").to_string()
}

/// Formats a timestamp in UTC with its age, or a dash for `None`.
#[must_use]
pub fn format_optional_timestamp(at: Option<Timestamp>, now: Timestamp) -> String {
    at.map_or_else(|| "-".to_owned(), |at| format_timestamp(at, now))
}

/// Formats an estimate in seconds with its range, such as `~1h23m (1h06m to 1h50m)`. The range may
/// have no upper bound.
#[must_use]
pub fn format_estimate(likely: i64, lower: Option<i64>, upper: Option<i64>) -> String {
    let span = |seconds: i64| format_duration(seconds * 1_000);
    let upper = upper.map_or_else(|| "unknown".to_owned(), span);
    format!("~{} ({} to {upper})", span(likely), span(lower.unwrap_or_default()))
}

/// Returns `yes` or `no`.
#[must_use]
pub const fn yes_no(yes: bool) -> &'static str {
    if yes { "yes" } else { "no" }
}

/// Formats a count with its noun, such as `1 row` or `1,200 rows`.
#[must_use]
pub fn counted(count: u64, noun: &str) -> String {
    format!(
        "{} {}",
        format_number(i64::try_from(count).unwrap_or(i64::MAX)),
        pluralize(count == 1, noun)
    )
}

/// Wraps text at spaces to a maximum width and indents continuation lines. A longer word gets its
/// own line and is not truncated.
#[must_use]
pub fn wrap_text(text: &str, width: usize, indent: &str) -> String {
    let words = text.trim_start();
    let (mut result, mut line) =
        (String::new(), text.strip_suffix(words).unwrap_or_default().to_owned());
    for word in words.split_whitespace() {
        let has_content = !line.trim_start().is_empty();
        if has_content && line.chars().count() + 1 + word.chars().count() > width {
            result.push_str(&line);
            result.push('\n');
            indent.clone_into(&mut line);
        } else if has_content {
            line.push(' ');
        }
        line.push_str(word);
    }
    result + &line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_control_characters_in_tables() {
        let reason = "gone\u{1b}]0;owned\u{7}\r\u{9b}2J \u{202e}txt";
        let rendered = table(&["REASON"], [vec![reason.to_owned()]]);
        let rendered = escape_control_chars(&rendered);
        assert_eq!(rendered, " REASON\n gone\\u001b]0;owned\\u0007 \\u009b2J \\u202etxt");
        assert_eq!(escape_control_chars("zwölf – ✓\nzwei"), "zwölf – ✓\nzwei");
    }

    #[test]
    fn wraps_at_spaces_without_truncating() {
        assert_eq!(wrap_text("  one two three four", 9, "    "), "  one two\n    three\n    four");
        assert_eq!(
            wrap_text("  a-word-of-many-letters b", 9, "  "),
            "  a-word-of-many-letters\n  b"
        );
        assert_eq!(
            [counted(1, "row"), counted(0, "row"), counted(1_200, "row")],
            ["1 row", "0 rows", "1,200 rows"]
        );
    }

    #[test]
    fn formats_ages_sizes_and_numbers() {
        assert_eq!(
            [
                format_duration(5_000),
                format_duration(65_000),
                format_duration(7_860_000),
                format_duration(90_000_000)
            ],
            ["5s", "1m05s", "2h11m", "1d01h"]
        );
        assert_eq!([size(12), size(2048), size(10 << 30)], ["12 B", "2.0 KiB", "10.0 GiB"]);
        assert_eq!(
            [format_number(3412), format_number(12), format_number(1_234_567)],
            ["3,412", "12", "1,234,567"]
        );
        assert_eq!(truncate("abcdef", 4), "abc…");
    }

    #[test]
    fn formats_estimate_with_range() {
        assert_eq!(format_estimate(4_980, Some(4_000), Some(6_600)), "~1h23m (1h06m to 1h50m)");
        assert_eq!(format_estimate(40, Some(12), None), "~40s (12s to unknown)");
    }

    #[test]
    fn formats_timestamp_as_utc_with_age() {
        assert_eq!(format_timestamp(0, 60_000), "1970-01-01 00:00:00Z (1m00s ago)");
    }

    #[test]
    fn sanitizes_and_truncates_untrusted_cells() {
        assert_eq!(
            escape_control_chars("a\u{1b}[2J\u{9b}31m\u{7f}\nb"),
            "a\\u001b[2J\\u009b31m\\u007f\nb"
        );
        assert_eq!(
            table(&["A"], [vec!["x\nSTUCK".to_owned()]]).lines().count(),
            2,
            "a row must stay on one line"
        );
        assert!(table(&["A"], [vec!["x".repeat(1 << 20)]]).len() < 1_500);
    }

    #[test]
    fn wide_table_shows_all_fields_and_formats_timestamps() {
        let response = serde_json::json!({ "all": [{ "name": "a", "opened_at": 60_000 }] });
        let text = wide_table(&to_ordered_json(&response).unwrap());
        let words: Vec<_> = text.split_whitespace().collect();
        assert_eq!(words, ["NAME", "OPENED", "AT", "a", "1970-01-01", "00:01:00Z"]);
    }

    #[test]
    fn tables_have_no_trailing_whitespace() {
        let text = table(&["A", "B"], [vec!["1".to_owned(), String::new()]]);
        assert!(text.lines().all(|line| line == line.trim_end()), "{text:?}");
    }
}
