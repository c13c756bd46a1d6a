//! Expiry times of temporary changes, such as pauses and mutes.

use crate::error::AdminError;
use std::time::Duration;
use trued_model::humanize::format_duration;
use trued_model::{Millis, Timestamp};

/// Computes and validates an expiry from a timestamp or a duration. The duration takes precedence.
pub(crate) fn resolve_expiry(
    now: Timestamp,
    until: Option<Timestamp>,
    length: Option<Millis>,
    max: Duration,
) -> Result<Option<Timestamp>, AdminError> {
    let until = length.map(|length| now + length.to_duration()).or(until);
    if until.is_some_and(|until| until <= now || until.since(now) > max) {
        return Err(AdminError::bad_request(format!(
            "this exception must expire in the future and within {}; it is {} (UTC) now",
            format_duration(max),
            format_timestamp(now)
        )));
    }
    Ok(until)
}

/// Formats a timestamp in UTC for messages.
pub(crate) fn format_timestamp(at: Timestamp) -> String {
    chrono::DateTime::from_timestamp_millis(at.as_millis())
        .unwrap_or_default()
        .format("%Y-%m-%d %H:%M:%SZ")
        .to_string()
}
