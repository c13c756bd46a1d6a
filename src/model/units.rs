//! Parsing and formatting of durations and sizes.
//!
//! Configuration, repair files, goals and the CLI share this grammar. Numbers are non-negative
//! integers, units are case-sensitive, and a space may separate a number from its unit.

use crate::DurationMs;
use crate::humanize::fraction_hint;
use bytesize::ByteSize;
use std::time::Duration;

/// Duration units and their length in milliseconds, shortest first.
pub const DURATION_UNITS: [(&str, i64); 5] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// Size units and their size in bytes.
pub const SIZE_UNITS: [(&str, i64); 10] = [
    ("B", 1),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("PiB", 1 << 50),
];

/// An invalid duration or size. Each variant holds the rejected text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseUnitError {
    /// The text is not a duration.
    #[error("{0:?} is not a duration such as 500ms, 20s, 30m, 2h, 7d{hint}", hint = fraction_hint(.0))]
    Duration(String),
    /// The text is not a size.
    #[error("{0:?} is not a size such as 0, 512MiB, 10GiB{hint}", hint = fraction_hint(.0))]
    Size(String),
}

/// Parses a duration such as `500ms`, `7d` or `1h30m` into milliseconds.
///
/// # Errors
/// Fails if a unit is missing or unknown, or if the total overflows.
pub fn parse_duration(text: &str) -> Result<DurationMs, ParseUnitError> {
    let invalid = || ParseUnitError::Duration(text.to_owned());
    let (mut total, mut rest) = split_amount(text.trim(), &DURATION_UNITS).ok_or_else(invalid)?;
    while !rest.is_empty() {
        let (millis, remainder) = split_amount(rest, &DURATION_UNITS).ok_or_else(invalid)?;
        total = total.checked_add(millis).ok_or_else(invalid)?;
        rest = remainder;
    }
    Ok(total)
}

/// Parses a size such as `512MiB` or `2 GB` into bytes. A number without a unit is in bytes.
///
/// # Errors
/// Fails if the unit is unknown or the size overflows.
pub fn parse_size(text: &str) -> Result<i64, ParseUnitError> {
    let trimmed = text.trim();
    match split_amount(trimmed, &SIZE_UNITS).or_else(|| split_amount(trimmed, &[("", 1)])) {
        Some((bytes, "")) => Ok(bytes),
        _ => Err(ParseUnitError::Size(text.to_owned())),
    }
}

/// Parses a leading number and unit. Returns the scaled number and the remaining text.
fn split_amount<'a>(text: &'a str, units: &[(&str, i64)]) -> Option<(i64, &'a str)> {
    let (number, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let rest = rest.trim_start();
    let (unit, rest) = rest.split_at(rest.bytes().take_while(u8::is_ascii_alphabetic).count());
    let (_, scale) = units.iter().find(|(name, _)| *name == unit)?;
    Some((number.parse::<i64>().ok()?.checked_mul(*scale)?, rest))
}

/// Converts a duration to milliseconds, saturating on overflow.
#[must_use]
pub fn millis(duration: Duration) -> DurationMs {
    DurationMs::try_from(duration.as_millis()).unwrap_or(DurationMs::MAX)
}

/// Converts milliseconds to a duration. A negative value becomes zero.
#[must_use]
pub fn to_duration(millis: DurationMs) -> Duration {
    Duration::from_millis(u64::try_from(millis).unwrap_or_default())
}

/// Formats a duration in the largest unit that divides it. [`parse_duration`] accepts the result.
#[must_use]
pub fn format_exact_duration(millis: DurationMs) -> String {
    let exact = DURATION_UNITS.iter().rev().find(|(_, scale)| millis != 0 && millis % scale == 0);
    let (unit, scale) = exact.unwrap_or(&("s", 1_000));
    format!("{}{unit}", millis / scale)
}

/// Formats a size in binary units, rounded to one decimal place: `12 B`, `2.0 KiB`.
#[must_use]
pub fn format_rounded_size(bytes: i64) -> String {
    u64::try_from(bytes).map_or_else(|_| format!("{bytes} B"), |bytes| ByteSize(bytes).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations() {
        for (text, millis) in [
            ("250ms", 250),
            ("30s", 30_000),
            ("30 s", 30_000),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("1h30m", 5_400_000),
        ] {
            assert_eq!(parse_duration(text), Ok(millis), "{text}");
        }
    }

    #[test]
    fn parses_sizes() {
        for (text, bytes) in [
            ("0", 0),
            ("100", 100),
            ("100MiB", 100 << 20),
            ("100MB", 100_000_000),
            ("1 GiB", 1 << 30),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_values() {
        for text in
            ["", "s", "30", "1h30", "1.5h", "-1s", "30S", "1y", "5minutes", "99999999999999d"]
        {
            assert!(parse_duration(text).is_err(), "{text:?}");
        }
        for text in ["", "GiB", "1gib", "-1", "-1B", "1 2", "1GiB1B", "9999999999TiB"] {
            assert!(parse_size(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn fraction_error_suggests_a_whole_amount() {
        assert!(
            parse_size("1.5GiB")
                .unwrap_err()
                .to_string()
                .ends_with("; fractions are not allowed: write 1536MiB")
        );
        assert!(
            parse_duration("1.5h")
                .unwrap_err()
                .to_string()
                .ends_with("; fractions are not allowed: write 90m")
        );
    }

    #[test]
    fn formatted_durations_round_trip() {
        for millis in [1, 999, 1_000, 61_000, 90 * 60_000, 3_600_000, 86_400_000, 0] {
            assert_eq!(parse_duration(&format_exact_duration(millis)), Ok(millis));
        }
    }

    #[test]
    fn formats_rounded_sizes() {
        assert_eq!(
            [12, 2048, 10 << 30, -5].map(format_rounded_size),
            ["12 B", "2.0 KiB", "10.0 GiB", "-5 B"]
        );
    }
}
