//! The keys of a repair file that set a limit, and the values that each allows.

use std::ops::RangeInclusive;

use trued_model::ByteSize;

use super::Throttle;

/// A limit that every repair has.
#[derive(Debug)]
pub struct LimitKey {
    /// The key in the repair file.
    pub name: &'static str,
    bounds: RangeInclusive<i64>,
    pub(crate) get: fn(&Throttle) -> i64,
    pub(crate) set: fn(&mut Throttle, i64),
}

/// Allowed non-zero values of the limits in bytes. Below 64 KiB a second, copying an average
/// repository would take weeks and appear stalled.
pub(super) const SIZE_RANGE: RangeInclusive<i64> = (64 << 10)..=(1 << 40);

pub(crate) fn saturating_u32(value: i64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

/// All limit keys, in file order.
pub(crate) static LIMIT_KEYS: [LimitKey; 6] = [
    LimitKey {
        name: LimitKey::IN_FLIGHT,
        bounds: 1..=100_000,
        get: |throttle| throttle.in_flight.into(),
        set: |throttle, value| throttle.in_flight = saturating_u32(value),
    },
    LimitKey {
        name: LimitKey::PER_FILESERVER,
        bounds: 1..=1_000,
        get: |throttle| throttle.per_fileserver.into(),
        set: |throttle, value| throttle.per_fileserver = saturating_u32(value),
    },
    LimitKey {
        name: LimitKey::PER_RACK,
        bounds: 1..=10_000,
        get: |throttle| throttle.per_rack.into(),
        set: |throttle, value| throttle.per_rack = saturating_u32(value),
    },
    LimitKey {
        name: LimitKey::STARTS_PER_MINUTE,
        bounds: 1..=1_000_000,
        get: |throttle| throttle.starts_per_minute.into(),
        set: |throttle, value| throttle.starts_per_minute = saturating_u32(value),
    },
    LimitKey {
        name: LimitKey::BYTES_PER_SECOND,
        bounds: SIZE_RANGE,
        get: |throttle| throttle.bytes_per_second,
        set: |throttle, value| throttle.bytes_per_second = value,
    },
    LimitKey {
        name: LimitKey::BYTES_PER_FILESERVER,
        bounds: SIZE_RANGE,
        get: |throttle| throttle.bytes_per_fileserver.as_i64(),
        set: |throttle, value| throttle.bytes_per_fileserver = ByteSize::from_i64(value),
    },
];

impl LimitKey {
    pub const IN_FLIGHT: &str = "in_flight";
    pub const PER_FILESERVER: &str = "per_fileserver";
    pub const PER_RACK: &str = "per_rack";
    pub const STARTS_PER_MINUTE: &str = "starts_per_minute";
    pub const BYTES_PER_SECOND: &str = "bytes_per_second";
    pub const BYTES_PER_FILESERVER: &str = "bytes_per_fileserver";

    /// Returns the allowed values of a key. An unknown key allows any non-negative value.
    pub fn bounds_of(name: &str) -> RangeInclusive<i64> {
        LIMIT_KEYS
            .iter()
            .find(|key| key.name == name)
            .map_or(0..=i64::MAX, |key| key.bounds.clone())
    }

    pub(crate) fn is_size(&self) -> bool {
        self.name.starts_with("bytes_")
    }

    pub(crate) fn allows(&self, value: i64) -> bool {
        self.bounds.contains(&value) || (self.is_size() && value == 0)
    }

    pub(crate) fn describe_range(&self) -> String {
        if self.is_size() {
            "\"0\" (unlimited), or 64KiB to 1TiB".to_owned()
        } else {
            format!("{} to {}", self.bounds.start(), self.bounds.end())
        }
    }
}
