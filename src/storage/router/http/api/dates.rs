//! Times in ISO 8601.

use chrono::{DateTime, SecondsFormat};
use trued_model::Timestamp;

use crate::service::ContentError;

/// The end of the year 9999, in seconds. Clients cannot parse later times.
const LATEST: i64 = 253_402_300_799;

pub(super) fn format(time: Timestamp) -> String {
    let time = DateTime::from_timestamp(time.as_secs().clamp(0, LATEST), 0).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Secs, true)
}

/// Returns the time in `field`, and its zone in minutes east of UTC. The default zone is UTC, and
/// the default time of day is midnight.
pub(super) fn parse(field: &str, text: &str) -> Result<(Timestamp, i32), ContentError> {
    let completed = |suffix: &str| DateTime::parse_from_rfc3339(&format!("{text}{suffix}")).ok();
    let time = ["", "Z", "T00:00:00Z"].into_iter().find_map(completed).ok_or_else(|| {
        ContentError::Invalid(format!("{field} must be a time such as 2024-01-31T12:00:00Z"))
    })?;
    Ok((Timestamp::from_secs(time.timestamp()), time.offset().local_minus_utc() / 60))
}
