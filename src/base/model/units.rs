//! Parsing and formatting of durations and sizes.
//!
//! Configuration, repair files, goals and the CLI share this grammar. Numbers are non-negative
//! integers, units are case-sensitive, and a space may separate a number from its unit.

mod fraction;

pub use fraction::fraction_hint;

use crate::Millis;
use serde::{Deserialize, Serialize};
use std::iter::Sum;
use std::ops::{Add, AddAssign};
use std::str::FromStr;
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

/// Binary size units. Each is a multiple of the previous one.
pub(crate) const BINARY_UNITS: [(&str, i64); 6] = [
    ("B", 1),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("PiB", 1 << 50),
];

/// Returns `part` as a percentage of `whole`, clamped to 0..=100.
pub fn percent(part: i64, whole: i64) -> i64 {
    // Widened, because `part * 100` can overflow an `i64`.
    let percentage = i128::from(part) * 100 / i128::from(whole.max(1));
    i64::try_from(percentage).unwrap_or(100).clamp(0, 100)
}

/// A number of bytes. Serialized as an integer, and parsed from text such as `512MiB`.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(transparent)]
pub struct ByteSize(#[serde(with = "signed_range")] u64);

/// Keeps serialized sizes within `i64`, the type that columns and other versions hold them in.
mod signed_range {
    use serde::de::{Error as _, Unexpected};
    use serde::{Deserialize as _, Deserializer, Serializer};

    const MAX: u64 = i64::MAX.cast_unsigned();

    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(super) fn serialize<S: Serializer>(bytes: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(MAX.min(*bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        let bytes = u64::deserialize(deserializer)?;
        if bytes > MAX {
            return Err(D::Error::invalid_value(Unexpected::Unsigned(bytes), &"i64"));
        }
        Ok(bytes)
    }
}

crate::column_type!(ByteSize as i64 {
    encode: |size| size.as_i64(),
    decode: |bytes| Ok(ByteSize::from_i64(bytes)),
});

impl ByteSize {
    pub const ZERO: Self = Self(0);

    pub const fn new(bytes: u64) -> Self {
        Self(bytes)
    }

    pub const fn kib(count: u64) -> Self {
        Self(count.saturating_mul(1 << 10))
    }

    pub const fn mib(count: u64) -> Self {
        Self(count.saturating_mul(1 << 20))
    }

    pub const fn gib(count: u64) -> Self {
        Self(count.saturating_mul(1 << 30))
    }

    /// A negative number becomes zero.
    pub const fn from_i64(bytes: i64) -> Self {
        Self(if bytes < 0 { 0 } else { bytes.cast_unsigned() })
    }

    pub const fn from_usize(bytes: usize) -> Self {
        Self(bytes as u64)
    }

    pub const fn saturating_sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }

    /// Returns how much of `capacity` this size fills, from 0 to 100.
    pub fn percent_of(self, capacity: Self) -> i64 {
        percent(self.as_i64(), capacity.as_i64())
    }

    pub const fn as_u64(self) -> u64 {
        self.0
    }

    /// Saturates at `i64::MAX`.
    pub const fn as_i64(self) -> i64 {
        if self.0 > i64::MAX.cast_unsigned() { i64::MAX } else { self.0.cast_signed() }
    }

    /// Saturates at `usize::MAX`.
    #[expect(clippy::cast_possible_truncation, reason = "the range is checked first")]
    pub const fn as_usize(self) -> usize {
        if self.0 > usize::MAX as u64 { usize::MAX } else { self.0 as usize }
    }

    /// Returns `None` for zero, which in a limit means that there is none.
    pub const fn nonzero(self) -> Option<Self> {
        if self.0 == 0 { None } else { Some(self) }
    }
}

/// Saturates, because sizes come from requests and from agents.
impl Add for ByteSize {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

impl AddAssign for ByteSize {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sum for ByteSize {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        sizes.fold(Self::ZERO, Add::add)
    }
}

impl FromStr for ByteSize {
    type Err = ParseUnitError;

    /// Parses a size such as `512MiB` or `2 GB`. A number without a unit is in bytes.
    fn from_str(text: &str) -> Result<Self, ParseUnitError> {
        let trimmed = text.trim();
        let without_unit = || split_amount(trimmed, &[("", 1)]);
        match split_amount(trimmed, &SIZE_UNITS).or_else(without_unit) {
            Some((bytes, "")) => Ok(Self::from_i64(bytes)),
            _ => Err(ParseUnitError::Size(text.to_owned())),
        }
    }
}

/// An invalid duration or size. Each variant holds the rejected text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseUnitError {
    #[error(
        "{0:?} is not a duration such as 500ms, 20s, 30m, 2h, 7d{hint}",
        hint = fraction_hint(.0)
    )]
    Duration(String),
    #[error("{0:?} is not a size such as 0, 512MiB, 10GiB{hint}", hint = fraction_hint(.0))]
    Size(String),
}

/// Parses a duration such as `500ms`, `7d` or `1h30m`. Every number needs a unit.
pub fn parse_duration(text: &str) -> Result<Duration, ParseUnitError> {
    let invalid = || ParseUnitError::Duration(text.to_owned());
    let (mut total, mut rest) = split_amount(text.trim(), &DURATION_UNITS).ok_or_else(invalid)?;
    while !rest.is_empty() {
        let (millis, remainder) = split_amount(rest, &DURATION_UNITS).ok_or_else(invalid)?;
        total = total.checked_add(millis).ok_or_else(invalid)?;
        rest = remainder;
    }
    Ok(Millis(total).to_duration())
}

/// Parses a leading number and unit. Returns the scaled number and the remaining text.
fn split_amount<'a>(text: &'a str, units: &[(&str, i64)]) -> Option<(i64, &'a str)> {
    let (number, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let rest = rest.trim_start();
    let (unit, rest) = rest.split_at(rest.bytes().take_while(u8::is_ascii_alphabetic).count());
    let (_, scale) = units.iter().find(|(name, _)| *name == unit)?;
    Some((number.parse::<i64>().ok()?.checked_mul(*scale)?, rest))
}

/// Formats a duration in the largest unit that divides it. [`parse_duration`] accepts the result.
pub fn format_exact_duration(duration: Duration) -> String {
    let Millis(millis) = duration.into();
    let exact = DURATION_UNITS.iter().rev().find(|(_, scale)| millis != 0 && millis % scale == 0);
    let (unit, scale) = exact.unwrap_or(&("s", 1_000));
    format!("{}{unit}", millis / scale)
}

/// Formats a size in the largest binary unit that divides it. The result parses as a size.
pub fn format_exact_size(size: ByteSize) -> String {
    let bytes = size.as_i64();
    let mut binary_units = SIZE_UNITS.iter().filter(|(unit, _)| unit.ends_with("iB"));
    match binary_units.rfind(|(_, scale)| bytes != 0 && bytes % scale == 0) {
        Some((unit, scale)) => format!("{}{unit}", bytes / scale),
        None => bytes.to_string(),
    }
}

/// Formats a size in binary units, rounded to one decimal place: `12 B`, `2.0 KiB`.
pub fn format_rounded_size(size: ByteSize) -> String {
    bytesize::ByteSize(size.as_u64()).to_string()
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
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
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
            assert_eq!(text.parse(), Ok(ByteSize::new(bytes)), "{text}");
        }
    }

    #[test]
    fn byte_size_parses_text_and_serializes_as_an_integer() {
        assert_eq!("512MiB".parse(), Ok(ByteSize::mib(512)));
        assert_eq!(serde_json::to_string(&ByteSize::kib(2)).unwrap(), "2048");
        assert_eq!(ByteSize::gib(u64::MAX).as_i64(), i64::MAX);
    }

    #[test]
    fn serialized_sizes_fit_a_signed_column() {
        let saturated = serde_json::to_string(&ByteSize::new(u64::MAX)).unwrap();
        assert_eq!(serde_json::from_str(&saturated).ok(), Some(ByteSize::from_i64(i64::MAX)));
        for invalid in ["-1", "9223372036854775808"] {
            assert!(serde_json::from_str::<ByteSize>(invalid).is_err(), "{invalid}");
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
            assert!(text.parse::<ByteSize>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn fraction_error_suggests_a_whole_amount() {
        assert!(
            "1.5GiB"
                .parse::<ByteSize>()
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
            let duration = Duration::from_millis(millis);
            assert_eq!(parse_duration(&format_exact_duration(duration)), Ok(duration));
        }
    }

    #[test]
    fn formats_rounded_sizes() {
        assert_eq!(
            [12, 2048, 10 << 30].map(ByteSize::new).map(format_rounded_size),
            ["12 B", "2.0 KiB", "10.0 GiB"]
        );
    }
}
