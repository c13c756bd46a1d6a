//! Points in time, and the stored form of durations.
//!
//! Code computes with [`Timestamp`] and [`Duration`]. SQL and JSON hold whole milliseconds.

use serde::{Deserialize, Serialize};
use std::ops::{Add, AddAssign, Sub};
use std::time::Duration;
use utoipa::ToSchema;

/// Milliseconds since 1970-01-01 UTC.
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
    ToSchema,
)]
#[serde(transparent)]
pub struct Timestamp(i64);

crate::column_type!(Timestamp as i64 { encode: |at| at.0, decode: |millis| Ok(Timestamp(millis)) });

impl Timestamp {
    pub const EPOCH: Self = Self(0);
    pub const MIN: Self = Self(i64::MIN);
    pub const MAX: Self = Self(i64::MAX);

    pub const fn from_millis(millis: i64) -> Self {
        Self(millis)
    }

    pub const fn from_secs(seconds: i64) -> Self {
        Self(seconds.saturating_mul(1_000))
    }

    pub const fn as_millis(self) -> i64 {
        self.0
    }

    pub const fn as_secs(self) -> i64 {
        self.0.div_euclid(1_000)
    }

    /// Returns the time from `earlier` to `self`. Clocks differ and step backwards, so `earlier`
    /// can be later; the result is then zero.
    pub const fn since(self, earlier: Self) -> Duration {
        Millis(self.0.saturating_sub(earlier.0)).to_duration()
    }

    /// Returns the start of the `period` that contains this time, counting from the epoch.
    pub fn floor(self, period: Duration) -> Self {
        Self(self.0.saturating_sub(self.0.rem_euclid(Millis::from(period).0.max(1))))
    }
}

/// Saturates, because durations come from requests and configuration.
impl Add<Duration> for Timestamp {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(Millis::from(duration).0))
    }
}

impl AddAssign<Duration> for Timestamp {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Timestamp {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(Millis::from(duration).0))
    }
}

/// A duration in milliseconds.
// The form of a `Duration` in a column, a parameter or a JSON field. It is signed because a client
// can send a negative number, and SQL can subtract a later time from an earlier one.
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
    ToSchema,
)]
#[serde(transparent)]
pub struct Millis(pub i64);

crate::column_type!(Millis as i64 { encode: |millis| millis.0, decode: |count| Ok(Millis(count)) });

impl Millis {
    pub const ZERO: Self = Self(0);

    /// A negative value becomes zero.
    pub const fn to_duration(self) -> Duration {
        if self.0 < 0 { Duration::ZERO } else { Duration::from_millis(self.0.cast_unsigned()) }
    }
}

impl Add for Millis {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

impl AddAssign for Millis {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

/// Rounds down and saturates.
impl From<Duration> for Millis {
    fn from(duration: Duration) -> Self {
        Self(i64::try_from(duration.as_millis()).unwrap_or(i64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates() {
        let noon = Timestamp::from_secs(12 * 3_600);
        assert_eq!(noon + Duration::MAX, Timestamp::MAX);
        assert_eq!(Timestamp::MIN - Duration::from_secs(1), Timestamp::MIN);
        assert_eq!(noon.since(Timestamp::EPOCH), Duration::from_hours(12));
        assert_eq!(Timestamp::EPOCH.since(noon), Duration::ZERO);
    }

    #[test]
    fn floor_rounds_towards_the_past() {
        let minute = Duration::from_mins(1);
        assert_eq!(Timestamp::from_secs(119).floor(minute), Timestamp::from_secs(60));
        assert_eq!(Timestamp::from_secs(-1).floor(minute), Timestamp::from_secs(-60));
    }

    #[test]
    fn json_holds_plain_milliseconds() {
        let values = (Timestamp::from_secs(2), Millis::from(Duration::from_secs(3)));
        assert_eq!(serde_json::to_string(&values).unwrap(), "[2000,3000]");
    }
}
