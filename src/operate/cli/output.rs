//! Command output: tables, JSON and other formats on stdout, and formatting of times and sizes.
//!
//! Names, reasons and git output are untrusted, so terminal control characters are escaped.

mod formats;

use crate::args::OutputFormat;
use crate::failure::Exit;
use comfy_table::presets::NOTHING;
use comfy_table::{ContentArrangement, Table};
pub use formats::csv;
use formats::{FlatTable, OrderedJson};
use serde::Serialize;
use std::io::{ErrorKind, Write};
use std::sync::OnceLock;
use std::time::Duration;
use trued_api_types::ChangeResponse;
use trued_model::Timestamp;
use trued_model::humanize::pluralize;
pub use trued_model::humanize::{
    escape_control_chars, format_duration, format_number, format_timestamp, format_utc, truncate,
};
pub use trued_model::units::format_rounded_size;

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
    write_line(&mut std::io::stdout().lock(), text);
}

/// Like [`raw_line`], but returns whether the line was written.
pub(crate) fn write_line(stdout: &mut impl Write, text: &str) -> bool {
    let Err(error) = writeln!(stdout, "{text}") else { return true };
    if error.kind() != ErrorKind::BrokenPipe {
        let _ = WRITE_ERROR.set(error.to_string());
    }
    false
}

/// Checks that all output was written. Otherwise a file could be truncated, or a secret that is
/// shown once could be lost.
pub fn check_written() -> anyhow::Result<()> {
    match WRITE_ERROR.get() {
        Some(error) => Err(anyhow::anyhow!("cannot write to standard output: {error}")),
        None => Ok(()),
    }
}

/// Replaces line breaks and tabs with spaces, so that untrusted text cannot forge extra lines.
pub fn single_line(text: &str) -> String {
    text.replace(['\n', '\r', '\t'], " ")
}

/// Prints a value in the requested format. `table` renders the default format.
pub fn print_value<T: Serialize>(
    output: OutputFormat,
    value: &T,
    table: impl FnOnce() -> String,
) -> anyhow::Result<()> {
    match output {
        OutputFormat::Json => line(&serde_json::to_string_pretty(value)?),
        OutputFormat::Table => line(table().trim_end()),
        OutputFormat::Wide => line(&wide_table(&to_ordered_json(value)?)),
        OutputFormat::Csv => line(&to_ordered_json(value)?.csv()?),
    }
    Ok(())
}

pub fn print_message(output: OutputFormat, message: &str) -> anyhow::Result<()> {
    print_value(output, &serde_json::json!({ "message": message }), || message.to_owned())
}

/// Prints the response to a change, which ends its command.
pub fn print_change(output: OutputFormat, response: &ChangeResponse) -> anyhow::Result<Exit> {
    print_value(output, response, || response.message.clone())?;
    Ok(Exit::Done)
}

fn to_ordered_json(value: &impl Serialize) -> anyhow::Result<OrderedJson> {
    Ok(serde_json::from_str(&serde_json::to_string(value)?)?)
}

/// Renders every JSON field as a table column, with timestamps formatted.
fn wide_table(node: &OrderedJson) -> String {
    let FlatTable { names, mut rows } = node.to_table();
    for row in &mut rows {
        for (name, cell) in names.iter().zip(row) {
            if names_time(name)
                && let Ok(millis) = cell.parse()
            {
                *cell = format_utc(Timestamp::from_millis(millis));
            }
        }
    }

    let headings: Vec<_> = names.iter().map(|name| name.to_uppercase().replace('_', " ")).collect();
    let columns: Vec<_> = headings.iter().map(String::as_str).collect();
    table(&columns, rows)
}

/// Times are plain integers in JSON and SQL, so only the name of a field or column identifies one.
pub fn names_time(name: &str) -> bool {
    const LAST_WORDS: [&str; 9] =
        ["at", "since", "until", "now", "time", "date", "minute", "hour", "day"];
    let mut words = name.rsplit(|ch: char| !ch.is_alphanumeric()).filter(|word| !word.is_empty());
    words.next().is_some_and(|last| LAST_WORDS.contains(&last)) && words.next() != Some("per")
}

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

/// Formats a future timestamp in UTC, with the time that remains until then.
pub fn format_deadline(at: Timestamp, now: Timestamp) -> String {
    format!("{} (in {})", format_utc(at), format_duration(at.since(now)))
}

/// Formats a timestamp in UTC with its age, or a dash for `None`.
pub fn format_optional_timestamp(at: Option<Timestamp>, now: Timestamp) -> String {
    at.map_or_else(|| "-".to_owned(), |at| format_timestamp(at, now))
}

/// Formats an estimated duration, such as `~1h23m`.
pub fn format_estimate(seconds: i64) -> String {
    format!("~{}", format_seconds(seconds))
}

/// Formats a duration that the API reports in seconds. A negative one counts as zero.
pub fn format_seconds(seconds: i64) -> String {
    format_duration(Duration::from_secs(seconds.try_into().unwrap_or(0)))
}

pub const fn yes_no(yes: bool) -> &'static str {
    if yes { "yes" } else { "no" }
}

/// Formats a count with its noun, such as `1 row` or `1,200 rows`.
pub fn counted(count: impl TryInto<i64>, noun: &str) -> String {
    let count = count.try_into().unwrap_or(i64::MAX);
    format!("{} {}", format_number(count), pluralize(count, noun))
}

/// Wraps text at spaces to a maximum width and indents continuation lines. A longer word gets its
/// own line and is not truncated.
pub fn wrap_text(text: &str, width: usize, indent: &str) -> String {
    let words = text.trim_start();
    let mut result = String::new();
    // The first line keeps the indentation of `text`.
    let mut line = text.strip_suffix(words).unwrap_or_default().to_owned();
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
            [5, 65, 7_860, 90_000].map(Duration::from_secs).map(format_duration),
            ["5s", "1m05s", "2h11m", "1d01h"]
        );
        assert_eq!(
            [12, 2048, 10 << 30].map(trued_model::ByteSize::new).map(format_rounded_size),
            ["12 B", "2.0 KiB", "10.0 GiB"]
        );
        assert_eq!(
            [format_number(3412), format_number(12), format_number(1_234_567)],
            ["3,412", "12", "1,234,567"]
        );
        assert_eq!(truncate("abcdef", 4), "abc…");
    }

    #[test]
    fn formats_estimate() {
        assert_eq!(format_estimate(4_980), "~1h23m");
        assert_eq!(format_estimate(40), "~40s");
    }

    #[test]
    fn formats_timestamp_as_utc_with_age() {
        assert_eq!(
            format_timestamp(Timestamp::EPOCH, Timestamp::from_secs(60)),
            "1970-01-01 00:00:00Z (1m00s ago)"
        );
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
