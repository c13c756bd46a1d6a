//! Overrides of the limits in repair files, by `policy.toml` or by exceptions. No I/O.
//!
//! A limit is named `REPAIR.KEY`, using the key from the repair file, or `fleet.in_flight`.
//! Overrides have the same bounds as files. An out-of-range value is rejected when set, and ignored
//! if it reaches the database some other way.

use super::file::Repair;
pub use super::file::limit_keys::LimitKey;
use super::file::limit_keys::{LIMIT_KEYS, saturating_u32};
use super::library::RepairSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use trued_model::ByteSize;

/// Name of the fleet-wide limit on queued and running attempts.
pub const FLEET_IN_FLIGHT: &str = "fleet.in_flight";
const FLEET_BOUNDS: RangeInclusive<i64> = 1..=10_000;

/// Returns the name of one of a repair's limits.
pub fn limit_name(repair: &str, key: &str) -> String {
    format!("{repair}.{key}")
}

/// The limit that a name refers to.
enum LimitRef<'a> {
    Fleet,
    Repair(&'a Repair, &'static LimitKey),
}

/// Why an override was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    #[error("unknown limit {name}")]
    Unknown { name: String },
    #[error("{name}: {value} is not within {allowed}; keeping {current}")]
    OutOfRange {
        name: String,
        value: String,
        /// Description of the allowed values.
        allowed: String,
        /// The value that remains in effect.
        current: i64,
    },
}

/// A limit with its effective value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EffectiveLimit {
    /// `REPAIR.KEY`, or `fleet.in_flight`.
    pub name: String,
    pub value: i64,
    /// The value without the override.
    pub configured: i64,
    /// Description of the allowed values.
    pub allowed: String,
}

/// Configured limits together with their overrides.
#[derive(Debug, Clone, Copy)]
pub struct LimitOverrides<'a> {
    /// The repairs as defined by their files.
    pub repairs: &'a RepairSet,
    /// The configured fleet-wide limit.
    pub in_flight: u32,
    /// Overrides as names and values.
    pub overrides: &'a [(String, i64)],
}

impl<'a> LimitOverrides<'a> {
    /// Returns the effective fleet-wide limit on attempts.
    pub fn fleet_in_flight(&self) -> u32 {
        let replacement =
            self.override_for(FLEET_IN_FLIGHT).filter(|value| FLEET_BOUNDS.contains(value));
        replacement.map_or(self.in_flight, saturating_u32)
    }

    /// Returns the repairs with overrides applied.
    pub fn repairs(&self) -> RepairSet {
        let mut repairs = self.repairs.clone();
        for (name, value) in self.overrides {
            let Some(LimitRef::Repair(repair, key)) =
                self.find(name).filter(|limit| limit.allows(*value))
            else {
                continue;
            };
            if let Some(entry) = repairs.by_name.get_mut(&repair.name) {
                (key.set)(&mut Arc::make_mut(entry).throttle, *value);
            }
        }
        repairs
    }

    pub fn all(&self) -> Vec<EffectiveLimit> {
        let mut names = vec![FLEET_IN_FLIGHT.to_owned()];
        for repair in self.repairs.by_name.values() {
            names.extend(LIMIT_KEYS.iter().map(|key| limit_name(&repair.name, key.name)));
        }
        names.iter().filter_map(|name| self.effective(name)).collect()
    }

    pub fn effective(&self, name: &str) -> Option<EffectiveLimit> {
        let limit = self.find(name)?;
        let configured = match &limit {
            LimitRef::Fleet => self.in_flight.into(),
            LimitRef::Repair(repair, key) => (key.get)(&repair.throttle),
        };
        let replacement = self.override_for(name).filter(|value| limit.allows(*value));
        Some(EffectiveLimit {
            name: name.to_owned(),
            value: replacement.unwrap_or(configured),
            configured,
            allowed: limit.describe_range(),
        })
    }

    /// Parses a value for a limit.
    pub fn parse_value(&self, name: &str, text: &str) -> Result<i64, LimitError> {
        let (limit, effective) = self
            .find(name)
            .zip(self.effective(name))
            .ok_or_else(|| LimitError::Unknown { name: name.to_owned() })?;
        let text = text.trim();
        let value = match &limit {
            LimitRef::Repair(_, key) if key.is_size() => text.parse().ok().map(ByteSize::as_i64),
            _ => text.parse().ok(),
        };
        value.filter(|value| limit.allows(*value)).ok_or_else(|| LimitError::OutOfRange {
            name: name.to_owned(),
            value: text.to_owned(),
            allowed: effective.allowed,
            current: effective.value,
        })
    }

    fn override_for(&self, name: &str) -> Option<i64> {
        self.overrides.iter().find(|(entry, _)| entry == name).map(|(_, value)| *value)
    }

    fn find(&self, name: &str) -> Option<LimitRef<'a>> {
        if name == FLEET_IN_FLIGHT {
            return Some(LimitRef::Fleet);
        }
        let (repair, key) = name.split_once('.')?;
        let key = LIMIT_KEYS.iter().find(|entry| entry.name == key)?;
        Some(LimitRef::Repair(self.repairs.get(repair)?, key))
    }
}

impl LimitRef<'_> {
    fn allows(&self, value: i64) -> bool {
        match self {
            Self::Fleet => FLEET_BOUNDS.contains(&value),
            Self::Repair(_, key) => key.allows(value),
        }
    }

    fn describe_range(&self) -> String {
        match self {
            Self::Fleet => format!("{} to {}", FLEET_BOUNDS.start(), FLEET_BOUNDS.end()),
            Self::Repair(_, key) => key.describe_range(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::repair;
    use trued_model::step::Step;

    fn repairs() -> RepairSet {
        let entry = repair(Step::Replicate);
        RepairSet { by_name: [(entry.name.clone(), Arc::new(entry))].into() }
    }

    fn set(name: &str, value: i64) -> Vec<(String, i64)> {
        vec![(name.to_owned(), value)]
    }

    #[test]
    fn override_changes_only_its_limit() {
        let repairs = repairs();
        let set = set("re-replicate.per_fileserver", 9);
        let limits = LimitOverrides { repairs: &repairs, in_flight: 2_000, overrides: &set };
        let effective = limits.repairs();
        let throttle = effective.get("re-replicate").unwrap().throttle;
        assert_eq!(throttle.per_fileserver, 9);
        assert_eq!(throttle.in_flight, 400);
        assert_eq!(
            repairs.get("re-replicate").unwrap().throttle.per_fileserver,
            4,
            "the original definition is unchanged"
        );
        let entry = limits.effective("re-replicate.per_fileserver").unwrap();
        assert_eq!(entry.value, 9);
        assert_eq!(entry.configured, 4);
        assert_eq!(limits.all().len(), 1 + LIMIT_KEYS.len());
        assert_eq!(limits.fleet_in_flight(), 2_000);
    }

    // A limit of 100 million once stalled a storage system for eight hours.
    #[test]
    fn rejects_out_of_range_override() {
        let repairs = repairs();
        let none = Vec::new();
        let limits = LimitOverrides { repairs: &repairs, in_flight: 2_000, overrides: &none };
        let error_for = |name, text| limits.parse_value(name, text).unwrap_err().to_string();
        assert_eq!(
            error_for("re-replicate.in_flight", "100000000"),
            "re-replicate.in_flight: 100000000 is not within 1 to 100000; keeping 400"
        );
        assert_eq!(
            error_for("fleet.in_flight", "0"),
            "fleet.in_flight: 0 is not within 1 to 10000; keeping 2000"
        );
        assert!(error_for("re-replicate.bytes_per_second", "1KiB").contains("64KiB to 1TiB"));
        assert!(error_for("re-replicate.per_rack", "many").contains("many is not within"));
        assert_eq!(error_for("re-replicat.in_flight", "1"), "unknown limit re-replicat.in_flight");
        assert_eq!(limits.parse_value("re-replicate.bytes_per_second", "20MiB"), Ok(20 << 20));
        assert_eq!(limits.parse_value("re-replicate.bytes_per_second", "0"), Ok(0));
        assert_eq!(limits.parse_value("re-replicate.bytes_per_fileserver", "1GiB"), Ok(1 << 30));
        assert_eq!(limits.parse_value("fleet.in_flight", " 7 "), Ok(7));
    }

    #[test]
    fn ignores_invalid_stored_override() {
        let repairs = repairs();
        for (name, value) in [
            ("re-replicate.in_flight", 0),
            ("re-replicate.per_rack", 100_000_000),
            ("fleet.in_flight", -1),
        ] {
            let set = set(name, value);
            let limits = LimitOverrides { repairs: &repairs, in_flight: 2_000, overrides: &set };
            assert_eq!(limits.repairs().by_name, repairs.by_name);
            assert_eq!(limits.fleet_in_flight(), 2_000);
            let limit = limits.effective(name).unwrap();
            assert_eq!(limit.value, limit.configured);
        }
    }
}
