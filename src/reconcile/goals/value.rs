//! Values in a goal's header: durations, dates, sizes, percentages, integers and text.
//!
//! A value's type is inferred from its syntax once, when the file is parsed. Queries receive it as
//! a bound value of that type, never by text substitution.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, NaiveDate, NaiveTime, Utc};
use trued_model::humanize::format_count;
use trued_model::units::{DURATION_UNITS, SIZE_UNITS, fraction_hint, parse_duration};
use trued_model::{ByteSize, Millis, Timestamp};

/// The value bound to a query parameter.
#[derive(Debug, Clone, PartialEq)]
pub enum ParamValue {
    /// A duration or a time in milliseconds, a size in bytes, or a plain integer.
    Integer(i64),
    /// A percentage, as a fraction: `20%` is 0.2.
    Fraction(f64),
    /// A version such as `v2.39`, as major × 10¹² + minor × 10⁶ + patch.
    Version(i64),
    /// Any other value.
    Text(String),
    /// A page of a data table, as JSON.
    Rows(Arc<str>),
}

/// Formats the bound value, with text in quotes.
impl std::fmt::Display for ParamValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Integer(number) | Self::Version(number) => write!(f, "{number}"),
            Self::Fraction(number) => write!(f, "{number}"),
            Self::Text(text) => write!(f, "'{text}'"),
            Self::Rows(_) => f.write_str("rows"),
        }
    }
}

impl ParamValue {
    /// Parses a value. Digits with a unit are a duration, size or percentage, and digits alone are
    /// an integer. Quoted values and values that do not start like a number are text.
    ///
    /// # Errors
    /// Fails if the value starts like a number but has none of these forms.
    pub fn parse(text: &str) -> Result<Self, ValueError> {
        if let Some(inner) = strip_quotes(text) {
            return Ok(Self::Text(inner.to_owned()));
        }
        if let Some(number) = version(text) {
            return Ok(Self::Version(number));
        }
        if !text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '-' | '+' | '.')) {
            return Ok(Self::Text(text.to_owned()));
        }
        if let Some(number) = text.strip_suffix('%') {
            return percentage(number)
                .map(|percent| Self::Fraction(percent / 100.0))
                .ok_or_else(|| ValueError::Param(text.to_owned()));
        }
        if let Ok(integer) = text.parse::<i64>() {
            return Ok(Self::Integer(integer));
        }
        let millis = duration(text).map(|duration| Millis::from(duration).0);
        millis
            .or_else(|| instant(text).map(Timestamp::as_millis))
            .or_else(|| size_with_unit(text).map(ByteSize::as_i64))
            .map(Self::Integer)
            .ok_or_else(|| ValueError::Param(text.to_owned()))
    }

    /// Describes the value's type for error messages.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Integer(_) => "a number, a duration such as 7d or a size such as 100MiB",
            Self::Fraction(_) => "a percentage such as 20%",
            Self::Version(_) => "a version such as v2.39",
            Self::Text(_) | Self::Rows(_) => "text",
        }
    }
}

/// Unit names and their symbols.
const UNIT_NAMES: [(&str, &str); 16] = [
    ("millisecond", "ms"),
    ("second", "s"),
    ("sec", "s"),
    ("minute", "m"),
    ("min", "m"),
    ("hour", "h"),
    ("day", "d"),
    ("byte", "B"),
    ("kilobyte", "kB"),
    ("megabyte", "MB"),
    ("gigabyte", "GB"),
    ("terabyte", "TB"),
    ("kibibyte", "KiB"),
    ("mebibyte", "MiB"),
    ("gibibyte", "GiB"),
    ("tebibyte", "TiB"),
];

/// Describes the size syntax in error messages.
const BYTES_SYNTAX: &str = "a number of bytes, like 1073741824 or \"1 GiB\"";

/// Describes the duration syntax in error messages.
pub const DURATION_SYNTAX: &str = "a duration such as 500ms, 30s, 5m, 2h or 7d";

/// Exclusive upper bound of each part of a version.
const VERSION_RADIX: i64 = 1_000_000;

/// Returns a hint for an invalid duration, prefixed with `; `, or an empty string.
pub fn duration_hint(text: &str) -> String {
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return format!("; the unit is missing: write {text}s for seconds");
    }
    let fraction = fraction_hint(text);
    if fraction.is_empty() { unit_hint(text, &DURATION_UNITS) } else { fraction }
}

/// Invalid text for a value. Displays the valid syntax and a suggestion.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The text is not a parameter value.
    #[error("{}", invalid_value_message(.0))]
    Param(String),
    /// The text is not a size.
    #[error("{}", invalid_size_message(.0))]
    Size(String),
}

/// The dimension of a value's unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// A duration, such as `7d`.
    Time,
    /// A size, such as `100MiB`.
    Bytes,
    /// A date or a time, such as `2027-01-07`.
    Date,
}

impl Unit {
    /// Returns the dimension of a written value, or `None` if it has no unit.
    pub fn of(text: &str) -> Option<Self> {
        let time = duration(text).map(|_| Self::Time);
        time.or_else(|| size_with_unit(text).map(|_| Self::Bytes))
            .or_else(|| instant(text).map(|_| Self::Date))
    }

    /// Describes the dimension for error messages.
    pub const fn describe(self) -> &'static str {
        match self {
            Self::Time => "a duration",
            Self::Bytes => "a size",
            Self::Date => "a date",
        }
    }
}

/// Formats a value for use in a sentence: `7d` as `7 days`, `1GiB` as `1 GiB`, and text without
/// quotes.
pub fn humanize(text: &str) -> String {
    if let Some(inner) = strip_quotes(text) {
        return inner.to_owned();
    }
    humanize_amount(text).unwrap_or_else(|| text.to_owned())
}

/// Formats a duration or a size. Returns `None` for any other value.
fn humanize_amount(text: &str) -> Option<String> {
    let unit_start = text.find(|c: char| !c.is_ascii_digit())?;
    let (number, unit) = text.split_at_checked(unit_start)?;
    let unit = unit.trim_start();
    match Unit::of(text)? {
        Unit::Time => {
            let (word, _) = UNIT_NAMES.iter().find(|(_, symbol)| *symbol == unit)?;
            Some(format_count(number.parse::<i64>().ok()?, word))
        }
        Unit::Bytes => Some(format!("{number} {unit}")),
        Unit::Date => None,
    }
}

pub fn duration(text: &str) -> Option<Duration> {
    parse_duration(text).ok()
}

/// Parses an ISO date, optionally with a time. Without an offset, it is in UTC.
pub fn instant(text: &str) -> Option<Timestamp> {
    // Chrono would read 07-01-27 as a day of the year 7.
    if text.find('-') != Some(4) {
        return None;
    }
    let (day, rest) = NaiveDate::parse_and_remainder(text, "%Y-%m-%d").ok()?;
    let in_utc = |time| day.and_time(time).and_utc();
    let time = match rest.strip_prefix(['T', ' ']) {
        None if rest.is_empty() => in_utc(NaiveTime::MIN),
        None => return None,
        Some(time) => match time.trim_end_matches("UTC").trim_end_matches(['Z', ' ']).parse() {
            Ok(time) => in_utc(time),
            Err(_) => text.parse::<DateTime<Utc>>().ok()?,
        },
    };
    Some(Timestamp::from_millis(time.timestamp_millis()))
}

/// Parses a size that has a unit. The error lists the valid units.
pub fn size(text: &str) -> Result<ByteSize, ValueError> {
    size_with_unit(text).ok_or_else(|| ValueError::Size(text.to_owned()))
}

fn invalid_size_message(text: &str) -> String {
    let fraction = fraction_hint(text);
    let hint = if fraction.is_empty() { unit_hint(text, &SIZE_UNITS) } else { fraction };
    format!("\"{text}\" is not {BYTES_SYNTAX}{hint}")
}

/// Parses a percentage from 0 to 100, given without the `%` sign.
pub fn percentage(number: &str) -> Option<f64> {
    let plain = number.trim_end();
    // `f64` would also accept a sign and an exponent.
    if !plain.chars().all(|c| c.is_ascii_digit() || c == '.') {
        return None;
    }
    let percent: f64 = plain.parse().ok()?;
    (0.0..=100.0).contains(&percent).then_some(percent)
}

/// Parses `vMAJOR.MINOR[.PATCH]` into the form of the `fileservers.*_version_number` columns.
fn version(text: &str) -> Option<i64> {
    let parse =
        |digits: &str| digits.parse::<i64>().ok().filter(|part| (0..VERSION_RADIX).contains(part));
    let parts: Vec<i64> = text.strip_prefix('v')?.split('.').map(parse).collect::<Option<_>>()?;
    let (major, minor, patch) = match parts[..] {
        [major, minor] => (major, minor, 0),
        [major, minor, patch] => (major, minor, patch),
        _ => return None,
    };
    Some((major * VERSION_RADIX + minor) * VERSION_RADIX + patch)
}

fn strip_quotes(text: &str) -> Option<&str> {
    ['\'', '"']
        .iter()
        .find_map(|quote| text.strip_prefix(*quote).and_then(|rest| rest.strip_suffix(*quote)))
}

/// Parses a size that has a unit. In a goal, a number without a unit is a plain integer.
fn size_with_unit(text: &str) -> Option<ByteSize> {
    text.parse().ok().filter(|_| text.ends_with('B'))
}

fn invalid_value_message(text: &str) -> String {
    let fraction = fraction_hint(text);
    if !fraction.is_empty() {
        return format!("\"{text}\" is not a valid value{fraction}");
    }
    let units: Vec<_> = DURATION_UNITS.iter().chain(&SIZE_UNITS).copied().collect();
    format!(
        "\"{text}\" is not a valid value: write {DURATION_SYNTAX}, a size such as 100MiB or 2GB, \
         a date such as 2027-01-07, a percentage such as 20%, an integer, or text (quoted if it \
         begins with a digit){}",
        unit_hint(text, &units)
    )
}

/// Suggests a unit and lists the valid ones for a number with an unknown unit. Units are
/// case-sensitive, and GB differs from GiB.
fn unit_hint(text: &str, units: &[(&str, i64)]) -> String {
    let digits = text.find(|c: char| !c.is_ascii_digit()).filter(|at| *at > 0);
    let Some((number, unit)) = digits.and_then(|at| text.split_at_checked(at)) else {
        return String::new();
    };
    let unit = unit.trim();
    if !unit.starts_with(|c: char| c.is_ascii_alphabetic())
        || units.iter().any(|(name, _)| *name == unit)
    {
        return String::new();
    }

    let suggestion = suggest_unit(number, unit, units);
    let all = units.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    format!("{suggestion} (units: {all})")
}

/// Returns `; did you mean ...?` if `unit` resembles one of `units`, or an empty string.
fn suggest_unit(number: &str, unit: &str, units: &[(&str, i64)]) -> String {
    // `M` is ambiguous between minutes and mega.
    let matches_ignoring_case = |name: &str| unit != "M" && name.eq_ignore_ascii_case(unit);
    let lower = unit.to_ascii_lowercase();
    let symbol = UNIT_NAMES
        .iter()
        .find(|(word, _)| *word == lower.trim_end_matches('s'))
        .map(|(_, name)| *name);
    let found = units
        .iter()
        .map(|(name, _)| *name)
        .find(|name| matches_ignoring_case(name) || symbol == Some(name));
    if let Some(name) = found {
        return format!("; did you mean \"{number}{name}\"?");
    }

    // A bare prefix may mean the binary or the decimal unit.
    let accepts_sizes = units.iter().any(|(name, _)| *name == "GiB");
    let prefix = ["K", "G", "T"].into_iter().find(|prefix| prefix.eq_ignore_ascii_case(unit));
    if accepts_sizes && let Some(prefix) = prefix {
        let decimal = if prefix == "K" { "kB".to_owned() } else { format!("{prefix}B") };
        return format!("; did you mean \"{number}{prefix}iB\" or \"{number}{decimal}\"?");
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn infers_type_from_syntax() {
        assert_eq!(ParamValue::parse("7d"), Ok(ParamValue::Integer(604_800_000)));
        assert_eq!(ParamValue::parse("100MiB"), Ok(ParamValue::Integer(104_857_600)));
        assert_eq!(ParamValue::parse("2 GB"), Ok(ParamValue::Integer(2_000_000_000)));
        assert_eq!(ParamValue::parse("20%"), Ok(ParamValue::Fraction(0.2)));
        assert_eq!(ParamValue::parse("-3"), Ok(ParamValue::Integer(-3)));
        assert_eq!(ParamValue::parse("'7d'"), Ok(ParamValue::Text("7d".into())));
        assert_eq!(ParamValue::parse("serve"), Ok(ParamValue::Text("serve".into())));
    }

    #[test]
    fn humanizes_values() {
        for (text, expected) in [
            ("7d", "7 days"),
            ("1h", "1 hour"),
            ("500ms", "500 milliseconds"),
            ("10 m", "10 minutes"),
            ("1GiB", "1 GiB"),
            ("100 B", "100 B"),
            ("20%", "20%"),
            ("3", "3"),
            ("\"2.39\"", "2.39"),
            ("payments/", "payments/"),
        ] {
            assert_eq!(humanize(text), expected);
        }
    }

    #[test]
    fn rejects_malformed_numbers() {
        for text in [
            "7 days",
            "101%",
            "1e400",
            "99999999999999999999",
            "9223372036854775807d",
            "0x10",
            "5 Mib",
        ] {
            assert!(ParamValue::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn unknown_unit_lists_units_and_suggestion() {
        for (text, suggestion) in
            [("1GIB", "1GiB"), ("1 gb", "1GB"), ("5 Mib", "5MiB"), ("7D", "7d")]
        {
            let error = ParamValue::parse(text).unwrap_err().to_string();
            assert!(
                error.contains(&format!(
                    "; did you mean \"{suggestion}\"? (units: ms, s, m, h, d, B, KiB"
                )),
                "{error}"
            );
        }
        for (text, suggestion) in [
            ("1 gigabyte", "\"1GB\"?"),
            ("7 days", "\"7d\"?"),
            ("1G", "\"1GiB\" or \"1GB\"?"),
            ("1k", "\"1KiB\" or \"1kB\"?"),
        ] {
            let error = ParamValue::parse(text).unwrap_err().to_string();
            assert!(error.contains(&format!("; did you mean {suggestion} (units: ms,")), "{error}");
        }
        assert!(
            !duration_hint("1G").contains("did you mean"),
            "size units should not be suggested for a duration"
        );
        for text in ["1 M", "3 parsecs"] {
            let error = ParamValue::parse(text).unwrap_err().to_string();
            assert!(
                error.ends_with("kB, MB, GB, TB, PiB)") && !error.contains("did you mean"),
                "{error}"
            );
        }
        for text in ["0x10", "101%", "9223372036854775807d"] {
            assert!(
                !ParamValue::parse(text).unwrap_err().to_string().contains("did you mean"),
                "{text}"
            );
        }
        for (text, suggestion) in
            [("1.5GiB", "1536MiB"), ("1,5 GiB", "1536MiB"), ("0.5h", "30m"), ("2.5TB", "2500GB")]
        {
            let error = ParamValue::parse(text).unwrap_err().to_string();
            assert_eq!(
                error,
                format!(
                    "\"{text}\" is not a valid value; fractions are not allowed: write \
                     {suggestion}"
                )
            );
        }
        let error = size("1.5GiB").unwrap_err().to_string();
        assert!(error.ends_with("\"1 GiB\"; fractions are not allowed: write 1536MiB"), "{error}");
        assert_eq!(duration_hint("1.5s"), "; fractions are not allowed: write 1500ms");
        assert_eq!(duration_hint("30"), "; the unit is missing: write 30s for seconds");
        assert_eq!(size("1 GiB"), Ok(ByteSize::gib(1)));
        let error = size("1 gib").unwrap_err().to_string();
        assert!(error.starts_with(
            "\"1 gib\" is not a number of bytes, like 1073741824 or \"1 GiB\"; did you mean"
        ));
    }
}
