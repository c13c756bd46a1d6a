//! Parses durations and sizes in repair files, such as `"30s"`, `"2m"` and `"100MiB"`.
//!
//! A value is one integer and one unit. `"1h30m"` and `"1.5h"` are rejected in favour of the
//! unambiguous `"90m"`.

use trued_model::Millis;
use trued_model::humanize::fraction_hint;
pub use trued_model::humanize::format_size;

const DURATIONS: &[(&str, i64)] =
    &[("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

const SIZES: &[(&str, i64)] =
    &[("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40)];

/// Parses a duration such as `30s`, `2m` or `1h` into milliseconds.
///
/// # Errors
/// Returns a message that lists the valid units.
pub fn parse_duration(text: &str) -> Result<Millis, String> {
    parse_scaled(text, DURATIONS, "a duration like \"30s\", \"2m\" or \"1h\"")
}

/// Parses a size such as `100MiB` or `0` into bytes.
///
/// # Errors
/// Returns a message that lists the valid units.
pub fn parse_size(text: &str) -> Result<i64, String> {
    if text == "0" {
        return Ok(0);
    }
    parse_scaled(text, SIZES, "a size like \"512KiB\", \"100MiB\" or \"0\"")
}

/// Formats a duration in the largest unit that divides it, so that it can be parsed again.
#[must_use]
pub fn format_exact_duration(ms: Millis) -> String {
    let (unit, scale) =
        DURATIONS.iter().rev().find(|(_, scale)| ms != 0 && ms % scale == 0).unwrap_or(&("s", 1_000));
    format!("{}{unit}", ms / scale)
}

fn parse_scaled(text: &str, units: &[(&str, i64)], expected: &str) -> Result<i64, String> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let known = || units.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    let error = || match fraction_hint(text) {
        hint if hint.is_empty() => format!("{text:?} is not {expected} (units: {})", known()),
        hint => format!("{text:?} is not {expected}{hint}"),
    };
    let number: i64 = number.parse().map_err(|_| error())?;
    let scale = units.iter().find(|(name, _)| *name == unit).map(|(_, scale)| *scale);
    let scale = scale.ok_or_else(error)?;
    number.checked_mul(scale).ok_or_else(|| format!("{text:?} is too large"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations_and_sizes() {
        assert_eq!(parse_duration("30s"), Ok(30_000));
        assert_eq!(parse_duration("2m"), Ok(120_000));
        assert_eq!(parse_duration("1h"), Ok(3_600_000));
        assert_eq!(parse_duration("250ms"), Ok(250));
        assert_eq!(parse_size("100MiB"), Ok(100 << 20));
        assert_eq!(parse_size("0"), Ok(0));
    }

    #[test]
    fn rejects_ambiguous_values() {
        for text in ["", "s", "30", "1h30m", "1.5h", "-1s", "30 s", "30S", "5minutes", "9999999999999999d"] {
            assert!(parse_duration(text).is_err(), "{text:?} must not be a duration");
        }
        for text in ["", "100", "100MB", "1 GiB", "-1B", "9999999999TiB"] {
            assert!(parse_size(text).is_err(), "{text:?} must not be a size");
        }
    }

    #[test]
    fn suggests_integer_for_fraction() {
        assert!(parse_size("1.5GiB").unwrap_err().ends_with("; fractions are not allowed: write 1536MiB"));
        assert!(parse_duration("1.5h").unwrap_err().ends_with("; fractions are not allowed: write 90m"));
    }

    #[test]
    fn formatted_duration_round_trips() {
        for ms in [1, 999, 1_000, 61_000, 90 * 60_000, 3_600_000, 86_400_000, 0] {
            assert_eq!(parse_duration(&format_exact_duration(ms)), Ok(ms));
        }
    }
}
