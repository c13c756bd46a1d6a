//! Validation of the input that several operations accept.

use crate::error::AdminError;
use std::ops::RangeInclusive;
use std::time::Duration;
use trued_api_types::MAX_REPLICATION_FACTOR;
use trued_model::Millis;
use trued_model::grant::Component;
use trued_model::humanize::format_count;

/// Maximum length of a reason in bytes. Reasons are stored and displayed with the change.
pub(crate) const MAX_REASON_BYTES: usize = 2_000;

/// Maximum length in bytes of names checked by [`check_name`].
const MAX_NAME_LEN: usize = 64;

/// Trims and validates the mandatory reason for a change.
pub(crate) fn reason(reason: &str) -> Result<&str, AdminError> {
    let reason = reason.trim();
    if reason.is_empty() {
        return Err(AdminError::bad_request("a reason is required for the audit log"));
    }
    if reason.len() > MAX_REASON_BYTES {
        return Err(AdminError::bad_request(format!(
            "the reason exceeds {MAX_REASON_BYTES} bytes"
        )));
    }
    Ok(reason)
}

/// Converts a requested duration. Returns `None` if it is negative or not in `allowed`.
pub(crate) fn duration_within(
    requested: Millis,
    allowed: RangeInclusive<Duration>,
) -> Option<Duration> {
    let duration = requested.to_duration();
    (requested >= Millis::ZERO && allowed.contains(&duration)).then_some(duration)
}

/// Converts a requested duration. Returns `None` unless it is above zero and at most `max`.
pub(crate) fn positive_duration(requested: Millis, max: Duration) -> Option<Duration> {
    duration_within(requested, Duration::from_millis(1)..=max)
}

/// Validates the name of a component, fileserver, rack or zone. Names must be short and safe in
/// logs, labels and paths.
pub fn check_name(kind: &str, name: &str) -> Result<(), AdminError> {
    let is_allowed =
        |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '.' | '_');
    let has_valid_start = name.starts_with(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit());
    if has_valid_start && name.len() <= MAX_NAME_LEN && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(AdminError::bad_request(format!(
        "{name:?} is not a valid name for {kind}: use at most {MAX_NAME_LEN} lower-case letters, \
         digits, '-', '.' or '_'"
    )))
}

/// Validates the names of a rack and, if it has one, its zone.
pub fn check_rack(rack: &str, zone: Option<&str>) -> Result<(), AdminError> {
    check_name("a rack", rack)?;
    zone.map_or(Ok(()), |zone| check_name("a zone", zone))
}

pub(crate) fn check_key(component: &Component) -> Result<(), AdminError> {
    match component.public_key.verifying_key() {
        Some(_) => Ok(()),
        None => {
            Err(AdminError::bad_request("the public key must be a 32-byte Ed25519 key in base64"))
        }
    }
}

/// Validates and normalizes an agent URL.
pub fn normalize_url(text: &str) -> Result<&str, AdminError> {
    let url = text.trim_end_matches('/');
    if url.starts_with("https://") {
        return Ok(url);
    }
    Err(AdminError::bad_request(format!(
        "invalid URL {url:?}; expected a URL such as https://10.0.0.7:7090"
    ))
    .hint("agents always use TLS, with the key in their credentials file"))
}

pub(crate) fn check_replication_factor(replication_factor: u32) -> Result<(), AdminError> {
    if (1..=MAX_REPLICATION_FACTOR).contains(&replication_factor) {
        return Ok(());
    }
    Err(AdminError::bad_request(format!(
        "cannot configure {}: the replication factor must be 1 to {MAX_REPLICATION_FACTOR}",
        format_count(replication_factor, "replica")
    )))
}

/// Refuses a replication factor below the fleet's minimum.
pub(crate) fn check_minimum_factor(
    replication_factor: u32,
    minimum: u32,
) -> Result<(), AdminError> {
    if replication_factor >= minimum {
        return Ok(());
    }
    Err(AdminError::bad_request(format!(
        "cannot configure {}: the fleet's minimum replication factor is {minimum}",
        format_count(replication_factor, "replica")
    ))
    .hint("an admin can change it with trued policy set replication.minimum=N"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negative_duration_is_rejected_even_if_zero_is_allowed() {
        let allowed = Duration::ZERO..=Duration::from_secs(1);
        assert_eq!(duration_within(Millis(-1), allowed.clone()), None);
        assert_eq!(duration_within(Millis::ZERO, allowed.clone()), Some(Duration::ZERO));
        assert_eq!(duration_within(Millis(1_001), allowed), None);
    }
}
