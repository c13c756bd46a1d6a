//! Parsers that settings and command-line flags share.

mod password;
mod root_certificate;

pub use password::{mask_url, with_password};
pub use root_certificate::with_root_certificate;

use std::net::SocketAddr;
use std::time::Duration;

use crate::{ByteSize, MAX_LEASE_DURATION, units};

/// Number of fields in a crontab entry, which has no seconds.
const CRONTAB_FIELDS: usize = 5;

/// Parses a duration such as `500ms`, `20s`, `1h30m` or `7d`.
pub fn duration(text: &str) -> Result<Duration, String> {
    units::parse_duration(text).map_err(|error| error.to_string())
}

pub(super) fn positive_duration(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err(format!("{text:?} is not a positive duration")),
        duration => Ok(duration),
    }
}

/// Parses a positive duration of at most [`MAX_LEASE_DURATION`].
pub(super) fn lease(text: &str) -> Result<Duration, String> {
    let lease = positive_duration(text)?;
    if lease > MAX_LEASE_DURATION {
        let minutes = MAX_LEASE_DURATION.as_secs() / 60;
        return Err(format!("{text:?} is longer than {minutes} minutes"));
    }
    Ok(lease)
}

/// Parses a size such as `1048576`, `512MiB` or `10GiB`.
pub fn size(text: &str) -> Result<ByteSize, String> {
    text.parse::<ByteSize>().map_err(|error| error.to_string())
}

pub(super) fn boolean(text: &str) -> Result<bool, String> {
    text.trim().parse().map_err(|_| format!("{text:?} is neither true nor false"))
}

/// Parses an integer within an inclusive range.
pub fn count(text: &str, min: u32, max: u32) -> Result<u32, String> {
    text.trim()
        .parse()
        .ok()
        .filter(|number| (min..=max).contains(number))
        .ok_or_else(|| format!("{text:?} is not a whole number from {min} to {max}"))
}

/// Parses an IP address with a port.
pub fn address(text: &str) -> Result<SocketAddr, String> {
    text.trim().parse().map_err(|_| format!("{text:?} is not an address such as 127.0.0.1:7080"))
}

/// Parses a cron expression with seconds.
pub fn schedule(text: &str) -> Result<cron::Schedule, String> {
    if text.split_whitespace().count() == CRONTAB_FIELDS {
        return Err(format!(
            "{text:?} has five fields: seconds come first here, for example \"0 {}\"",
            text.trim()
        ));
    }
    crate::cron::parse(text).map_err(|reason| {
        format!(
            "{text:?} is not a cron expression with seconds, such as \"0 */2 * * * *\": {reason}"
        )
    })
}

/// Validates an HTTP or HTTPS URL. An empty string is valid.
pub(super) fn http_url(text: &str) -> Result<(), String> {
    let has_scheme = text.starts_with("http://") || text.starts_with("https://");
    if text.is_empty() || (has_scheme && !text.contains(char::is_whitespace)) {
        return Ok(());
    }
    let text = mask_url(text);
    Err(format!("{text:?} is not a URL such as http://127.0.0.1:8080/path"))
}

/// Validates the scheme of a database URL. An empty string is valid.
pub(super) fn database_url(text: &str) -> Result<(), String> {
    let schemes = ["sqlite:", "postgres://", "postgresql://"];
    if text.is_empty() || schemes.iter().any(|scheme| text.starts_with(scheme)) {
        return Ok(());
    }
    Err(format!("{:?} is neither sqlite:PATH nor postgres://…", mask_url(text)))
}

/// Validates the scheme of a Redis URL. An empty string is valid.
pub(super) fn redis_url(text: &str) -> Result<(), String> {
    if text.is_empty() || text.starts_with("redis://") || text.starts_with("rediss://") {
        return Ok(());
    }
    Err(format!("{:?} is neither redis://HOST:PORT nor rediss://HOST:PORT", mask_url(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_require_units() {
        assert_eq!(duration("20s"), Ok(Duration::from_secs(20)));
        assert_eq!(duration("20 s"), Ok(Duration::from_secs(20)));
        assert_eq!(duration("1h30m"), Ok(Duration::from_mins(90)));
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        for invalid in ["", "20", "s", "1y", "99999999999999d"] {
            assert!(duration(invalid).is_err(), "{invalid:?} must be rejected");
        }
        assert_eq!(lease("10m"), Ok(Duration::from_mins(10)));
        assert_eq!(lease("11m"), Err("\"11m\" is longer than 10 minutes".to_owned()));
    }

    #[test]
    fn parses_binary_and_decimal_sizes() {
        assert_eq!(size("10GiB"), Ok(ByteSize::gib(10)));
        assert_eq!(size("1MB"), Ok(ByteSize::new(1_000_000)));
        assert_eq!(size("0"), Ok(ByteSize::ZERO));
        assert!(
            size("1.5GiB")
                .unwrap_err()
                .ends_with("10GiB; fractions are not allowed: write 1536MiB")
        );
        assert!(
            duration("1.5h").unwrap_err().ends_with("7d; fractions are not allowed: write 90m")
        );
        for invalid in ["", "GiB", "1gib", "-1", "99999999999TiB"] {
            assert!(size(invalid).is_err(), "{invalid:?} must be rejected");
        }
    }

    #[test]
    fn five_field_schedule_reports_missing_seconds() {
        assert!(schedule("*/5 * * * * *").is_ok());
        assert!(
            schedule("0 0 3 * * 1").unwrap_err().contains("weekdays must be names, SUN to SAT")
        );
        assert!(schedule("*/5 * * * *").is_err_and(|error| error.contains("seconds come first")));
        let error = schedule("whenever it suits you or not").unwrap_err();
        let expected = "such as \"0 */2 * * * *\": the fields are second (0-59), minute";
        assert!(error.contains(expected), "{error}");
    }
}
