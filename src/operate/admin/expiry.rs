//! Expiry times of temporary changes, such as pauses and mutes.

use crate::error::AdminError;
use std::time::Duration;
use trued_model::{Millis, Timestamp};

/// Maximum duration of a pause or mute. For anything longer, fix or delete the goal.
const MAX_PAUSE_DURATION: Duration = Duration::from_hours(366 * 24);

/// Computes and validates the expiry of a pause or mute from a timestamp or a duration. The
/// duration takes precedence. `label` names the change in errors.
pub(crate) fn resolve_expiry(
    label: &str,
    now: Timestamp,
    until: Option<Timestamp>,
    length: Option<Millis>,
) -> Result<Timestamp, AdminError> {
    let until = length.map(|length| now + length.to_duration()).or(until);
    let until = until.ok_or_else(|| {
        AdminError::bad_request(format!("{label} needs an expiry"))
            .hint("use --until 2026-03-01T08:00:00Z or --for 2h")
    })?;
    if until <= now {
        let now = format_timestamp(now);
        return Err(AdminError::bad_request(format!(
            "{label} must expire in the future; it is {now} (UTC) now"
        )));
    }
    if until.since(now) > MAX_PAUSE_DURATION {
        return Err(AdminError::bad_request(format!("{label} must expire within a year")));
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
