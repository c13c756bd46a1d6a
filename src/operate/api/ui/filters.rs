//! Template filters that format values. Untrusted text is truncated and its invisible characters
//! are replaced; the templates escape it.

#![allow(
    clippy::inline_always,
    clippy::unnecessary_wraps,
    clippy::unused_self,
    reason = "required by the filter signature and its generated code"
)]

use askama::filters::Safe;
use askama::{Result, Values};
use std::fmt::{Display, Write as _};
use std::time::Duration;
use trued_model::humanize;
use trued_model::id::RepositoryId;
use trued_model::{ByteSize, Millis, Timestamp};

/// Maximum characters of a single-line name or reason.
const MAX_LINE_CHARS: usize = 300;
/// Maximum characters of an error excerpt. The detail page shows the full error.
const MAX_EXCERPT_CHARS: usize = 140;
/// Maximum characters of program output.
const MAX_OUTPUT_CHARS: usize = 8_000;
/// Maximum characters of the word in a state badge.
const MAX_STATE_CHARS: usize = 40;
/// Hexadecimal digits of an abbreviated object ID.
const ABBREVIATED_ID_CHARS: usize = 10;
/// Maximum length of a character in UTF-8.
const MAX_CHAR_BYTES: usize = 4;

/// The control characters that multi-line text keeps.
const LAYOUT_CHARS: &[char] = &['\n', '\t'];

/// A value behind any number of references, as templates pass it.
pub trait Argument<T> {
    fn value(&self) -> T;
}

impl<T, A: Argument<T>> Argument<T> for &A {
    fn value(&self) -> T {
        (*self).value()
    }
}

impl Argument<Self> for i64 {
    fn value(&self) -> Self {
        *self
    }
}

impl Argument<Self> for ByteSize {
    fn value(&self) -> Self {
        *self
    }
}

impl Argument<Self> for Millis {
    fn value(&self) -> Self {
        *self
    }
}

impl Argument<Self> for Timestamp {
    fn value(&self) -> Self {
        *self
    }
}

impl Argument<Self> for RepositoryId {
    fn value(&self) -> Self {
        *self
    }
}

/// Returns the path of a repository's page.
#[askama::filter_fn]
pub fn repository_url(id: impl Argument<RepositoryId>, _: &dyn Values) -> Result<String> {
    Ok(super::layout::repository_url(id.value()))
}

/// Formats untrusted text as one truncated line.
#[askama::filter_fn]
pub fn line(text: impl Display, _: &dyn Values) -> Result<String> {
    Ok(replace_invisible(&truncate(&text, MAX_LINE_CHARS), &[]))
}

/// Formats a short excerpt of text that is shown in full elsewhere.
#[askama::filter_fn]
pub fn short(text: impl Display, _: &dyn Values) -> Result<String> {
    Ok(replace_invisible(&truncate(&text, MAX_EXCERPT_CHARS), &[]))
}

/// Formats program output or a query, preserving line breaks.
#[askama::filter_fn]
pub fn multiline(text: impl Display, _: &dyn Values) -> Result<String> {
    Ok(replace_invisible(&truncate(&text, MAX_OUTPUT_CHARS), LAYOUT_CHARS))
}

/// Percent-encodes a URL path segment. Text longer than any valid name is truncated.
#[askama::filter_fn]
pub fn path_segment(text: impl Display, _: &dyn Values) -> Result<String> {
    let text = format_prefix(&text, MAX_LINE_CHARS * 4);
    Ok(percent_encoding::utf8_percent_encode(&text, percent_encoding::NON_ALPHANUMERIC).to_string())
}

/// Abbreviates an object ID. A symbolic ref's target is only truncated.
#[askama::filter_fn]
pub fn ref_target(target: impl Display, _: &dyn Values) -> Result<String> {
    let text = format_prefix(&target, MAX_EXCERPT_CHARS);
    let length = if text.starts_with("refs/") { MAX_EXCERPT_CHARS } else { ABBREVIATED_ID_CHARS };
    Ok(replace_invisible(&text, &[]).chars().take(length).collect())
}

/// Formats a number with thousands separators.
#[askama::filter_fn]
pub fn number(value: impl Display, _: &dyn Values) -> Result<String> {
    let text = value.to_string();
    Ok(text.parse().map_or(text, humanize::format_number))
}

/// Formats a byte count in a suitable unit.
#[askama::filter_fn]
pub fn size(bytes: impl Argument<ByteSize>, _: &dyn Values) -> Result<String> {
    Ok(humanize::format_size(bytes.value()))
}

/// Formats a duration.
#[askama::filter_fn]
pub fn duration(time: impl Argument<Millis>, _: &dyn Values) -> Result<String> {
    Ok(humanize::format_duration(time.value().to_duration()))
}

/// Formats a duration that is given in seconds.
#[askama::filter_fn]
pub fn duration_secs(seconds: impl Argument<i64>, _: &dyn Values) -> Result<String> {
    let seconds = u64::try_from(seconds.value()).unwrap_or(0);
    Ok(humanize::format_duration(Duration::from_secs(seconds)))
}

/// Formats the time from `start` to `at`.
#[askama::filter_fn]
pub fn since(at: impl Argument<Timestamp>, _: &dyn Values, start: &Timestamp) -> Result<String> {
    Ok(humanize::format_duration(at.value().since(*start)))
}

/// Formats a timestamp as relative time, with UTC in the tooltip.
#[askama::filter_fn]
pub fn ago(at: impl Argument<Timestamp>, _: &dyn Values, now: &Timestamp) -> Result<Safe<String>> {
    let at = at.value();
    let now = *now;
    let relative = if at > now {
        format!("in {}", humanize::format_duration(at.since(now)))
    } else {
        format!("{} ago", humanize::format_duration(now.since(at)))
    };
    Ok(Safe(format!("<time datetime=\"{0}\" title=\"{0}\">{relative}</time>", format_utc(at))))
}

/// Formats a timestamp in UTC.
#[askama::filter_fn]
pub fn timestamp(at: impl Argument<Timestamp>, _: &dyn Values) -> Result<Safe<String>> {
    let text = format_utc(at.value());
    Ok(Safe(format!("<time datetime=\"{text}\">{}</time>", text.replace('T', " "))))
}

/// Formats a state as a badge with a symbol and a colour.
#[askama::filter_fn]
pub fn state(word: impl Display, _: &dyn Values) -> Result<Safe<String>> {
    // The result is not escaped, so keep only characters that have no meaning in HTML.
    let word: String = format_prefix(&word, MAX_STATE_CHARS)
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || " -_".contains(*c))
        .collect();
    let (tone, symbol) = state_style(&word);
    Ok(Safe(format!(
        "<span class=\"state {tone}\"><span aria-hidden=\"true\">{symbol}</span> {word}</span>"
    )))
}

/// Renders utilization as a bar. The template shows the number beside it.
#[askama::filter_fn]
pub fn bar(percent: impl Argument<i64>, _: &dyn Values) -> Result<Safe<String>> {
    let tone = match percent.value() {
        90.. => "bad",
        75.. => "warn",
        _ => "plain",
    };
    Ok(render_bar(percent.value(), tone))
}

/// Renders progress as a bar, without warning colours.
#[askama::filter_fn]
pub fn progress(percent: impl Argument<i64>, _: &dyn Values) -> Result<Safe<String>> {
    Ok(render_bar(percent.value(), "plain"))
}

fn render_bar(percent: i64, tone: &str) -> Safe<String> {
    let percent = percent.clamp(0, 100);
    Safe(format!(
        "<svg class=\"bar {tone}\" viewBox=\"0 0 100 10\" preserveAspectRatio=\"none\" \
         aria-hidden=\"true\" focusable=\"false\"><rect class=\"track\" width=\"100\" \
         height=\"10\"/><rect class=\"fill\" width=\"{percent}\" height=\"10\"/></svg>"
    ))
}

/// Returns the CSS class and symbol of a state.
fn state_style(word: &str) -> (&'static str, &'static str) {
    match word {
        "met" | "online" | "succeeded" | "healthy" | "committed" | "empty" => ("good", "✓"),
        "unmet" | "suspect" | "held" | "quiesce" | "evacuate" | "leaving" | "paused"
        | "degraded" | "not counted" | "observe mode" => ("warn", "!"),
        "unknown" | "offline" | "stuck" | "failed" | "not in sync" | "lost" | "aborted"
        | "root changed" | "read-only" | "unavailable" => ("bad", "✕"),
        "running" | "maintenance" => ("busy", "▸"),
        _ => ("plain", "·"),
    }
}

fn truncate(text: &impl Display, max_chars: usize) -> String {
    humanize::truncate(&format_prefix(text, max_chars), max_chars)
}

/// Formats only a prefix of the value, so that huge values stay cheap.
fn format_prefix(text: &impl Display, max_chars: usize) -> String {
    // Reserve bytes for the maximum number of characters plus one, which reveals truncation.
    let mut writer =
        PrefixWriter { prefix: String::new(), max_bytes: (max_chars + 1) * MAX_CHAR_BYTES };
    // The error only reports that the writer is full.
    let _ = write!(writer, "{text}");
    writer.prefix
}

/// Fails once it is full, which stops the formatting.
struct PrefixWriter {
    prefix: String,
    max_bytes: usize,
}

impl std::fmt::Write for PrefixWriter {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        for character in text.chars() {
            if self.prefix.len() + character.len_utf8() > self.max_bytes {
                return Err(std::fmt::Error);
            }
            self.prefix.push(character);
        }
        Ok(())
    }
}

/// Replaces control, bidirectional and zero-width characters with U+FFFD, except for `kept`.
fn replace_invisible(text: &str, kept: &[char]) -> String {
    text.replace(|character| is_invisible(character) && !kept.contains(&character), "\u{fffd}")
}

fn is_invisible(character: char) -> bool {
    match character {
        '\u{200b}'..='\u{200f}'
        | '\u{202a}'..='\u{202e}'
        | '\u{2060}'..='\u{2069}'
        | '\u{feff}' => true,
        other => other.is_control(),
    }
}

fn format_utc(at: Timestamp) -> String {
    chrono::DateTime::from_timestamp_millis(at.as_millis())
        .unwrap_or_default()
        .format("%Y-%m-%dT%H:%M:%SZ")
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_huge_values_while_formatting() {
        let long = "ä".repeat(1 << 20);
        assert_eq!(format_prefix(&long, 10).chars().count(), 22);
        assert_eq!(humanize::truncate(&format_prefix(&long, 10), 10).chars().count(), 10);
        assert_eq!(format_prefix(&"short", 10), "short");
    }

    #[test]
    fn replaces_invisible_characters() {
        assert_eq!(
            replace_invisible("a\u{1b}[31mb\nc\u{202e}d", &[]),
            "a\u{fffd}[31mb\u{fffd}c\u{fffd}d"
        );
        assert_eq!(replace_invisible("a\nb", LAYOUT_CHARS), "a\nb");
    }

    #[test]
    fn every_state_has_a_symbol() {
        assert_eq!(
            [state_style("met").1, state_style("unmet").1, state_style("unknown").1],
            ["✓", "!", "✕"]
        );
        assert_eq!(state_style("anything else"), ("plain", "·"));
    }
}
