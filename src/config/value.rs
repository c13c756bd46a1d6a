//! Parsers for configuration values: durations, sizes, counts, addresses, schedules and URLs. Also
//! sets and masks the password in a URL.

use std::net::SocketAddr;
use trued_model::keyword::UnknownKeyword;
use trued_model::units;
use trued_model::wire::read::CloneFilter;
use trued_model::{DurationMs, MAX_LEASE_DURATION};

/// Parses a duration such as `500ms`, `20s`, `1h30m` or `7d` into milliseconds.
///
/// # Errors
/// Fails on invalid syntax or overflow.
pub fn duration(text: &str) -> Result<DurationMs, String> {
    units::parse_duration(text).map_err(|error| error.to_string())
}

/// Parses a duration of at most [`MAX_LEASE_DURATION`].
pub(crate) fn lease(text: &str) -> Result<DurationMs, String> {
    let lease = duration(text)?;
    if lease > MAX_LEASE_DURATION {
        return Err(format!("{text:?} is longer than {} minutes", MAX_LEASE_DURATION / 60_000));
    }
    Ok(lease)
}

/// Parses a size such as `1048576`, `512MiB` or `10GiB` into bytes.
///
/// # Errors
/// Fails on invalid syntax or overflow.
pub fn size(text: &str) -> Result<i64, String> {
    units::parse_size(text).map_err(|error| error.to_string())
}

/// Parses `true` or `false`.
///
/// # Errors
/// Fails on any other value.
pub fn boolean(text: &str) -> Result<bool, String> {
    text.trim().parse().map_err(|_| format!("{text:?} is neither true nor false"))
}

/// Parses an integer within an inclusive range.
///
/// # Errors
/// Fails on invalid syntax or a value out of range.
pub fn count(text: &str, min: u32, max: u32) -> Result<u32, String> {
    text.trim()
        .parse()
        .ok()
        .filter(|number| (min..=max).contains(number))
        .ok_or_else(|| format!("{text:?} is not a whole number from {min} to {max}"))
}

/// Parses an IP address with a port.
///
/// # Errors
/// Fails on invalid syntax.
pub fn address(text: &str) -> Result<SocketAddr, String> {
    text.trim().parse().map_err(|_| format!("{text:?} is not an address such as 127.0.0.1:7080"))
}

/// Parses a cron expression with seconds.
///
/// # Errors
/// Fails on invalid syntax. For five fields, the error points out the missing seconds.
pub fn schedule(text: &str) -> Result<cron::Schedule, String> {
    if text.split_whitespace().count() == 5 {
        return Err(format!(
            "{text:?} has five fields: seconds come first here, for example \"0 {}\"",
            text.trim()
        ));
    }
    trued_model::cron::parse(text).map_err(|reason| {
        format!(
            "{text:?} is not a cron expression with seconds, such as \"0 */2 * * * *\": {reason}"
        )
    })
}

/// Validates an HTTP or HTTPS URL. An empty string is valid.
pub(crate) fn http_url(text: &str) -> Result<(), String> {
    let known = ["http://", "https://"].iter().any(|start| text.starts_with(start));
    if text.is_empty() || known && !text.contains(char::is_whitespace) {
        return Ok(());
    }
    Err(format!("{text:?} is not a URL such as http://127.0.0.1:8080/path"))
}

/// Validates the URL of an OTLP collector. An empty string disables trace export.
pub(crate) fn collector(text: &str) -> Result<(), String> {
    if text.is_empty() {
        return Ok(());
    }
    if !trued_runtime::telemetry::traces::ENABLED {
        return Err(
            "this binary was built without trace export (cargo build --features otlp)".to_owned()
        );
    }
    http_url(text)
}

/// Parses space-separated filter kinds.
///
/// # Errors
/// Fails on an unknown filter.
pub fn filters(text: &str) -> Result<Vec<CloneFilter>, String> {
    text.split_whitespace()
        .map(|word| word.parse().map_err(|error: UnknownKeyword| error.to_string()))
        .collect()
}

/// Validates the scheme of a database URL. An empty string is valid.
pub(crate) fn database_url(text: &str) -> Result<(), String> {
    let known = ["sqlite:", "postgres://", "postgresql://"];
    if text.is_empty() || known.iter().any(|start| text.starts_with(start)) {
        return Ok(());
    }
    Err(format!("{:?} is neither sqlite:PATH nor postgres://…", mask_url(text)))
}

/// Validates the scheme of a Redis URL. An empty string is valid.
pub(crate) fn redis_url(text: &str) -> Result<(), String> {
    if text.is_empty() || text.starts_with("redis://") || text.starts_with("rediss://") {
        return Ok(());
    }
    Err(format!("{:?} is neither redis://HOST:PORT nor rediss://HOST:PORT", mask_url(text)))
}

/// Returns the URL with its password set or replaced.
#[must_use]
pub fn with_password(url: &str, password: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (user_info, hosts) = rest[..end].rsplit_once('@').unwrap_or(("", &rest[..end]));
    let user = user_info.split(':').next().unwrap_or_default();
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    let escaped: String = password
        .bytes()
        .map(|byte| {
            if is_unreserved(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") }
        })
        .collect();
    format!("{scheme}://{user}:{escaped}@{hosts}{}", &rest[end..])
}

/// Masks the password in a database URL.
#[must_use]
pub fn mask_url(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    // A password may contain an unescaped @, so the last one before the path ends the user info.
    let masked = match rest[..end].rfind('@') {
        Some(at) => match rest[..at].split_once(':') {
            Some((user, _)) => format!("{user}:…{}", &rest[at..]),
            None => rest.to_owned(),
        },
        None => rest.to_owned(),
    };
    let masked = mask_parameter(&masked);
    format!("{scheme}://{masked}")
}

/// Masks the value of a `password=` query parameter.
fn mask_parameter(rest: &str) -> String {
    let Some(start) = rest.find("password=") else { return rest.to_owned() };
    let from = start + "password=".len();
    let end = rest[from..].find('&').map_or(rest.len(), |length| from + length);
    format!("{}…{}", &rest[..from], &rest[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_require_units() {
        assert_eq!(duration("20s"), Ok(20_000));
        assert_eq!(duration("20 s"), Ok(20_000));
        assert_eq!(duration("1h30m"), Ok(5_400_000));
        assert_eq!(duration("500ms"), Ok(500));
        for invalid in ["", "20", "s", "1y", "99999999999999d"] {
            assert!(duration(invalid).is_err(), "{invalid:?} must be rejected");
        }
        assert_eq!(lease("10m"), Ok(600_000));
        assert_eq!(lease("11m"), Err("\"11m\" is longer than 10 minutes".to_owned()));
    }

    #[test]
    fn parses_binary_and_decimal_sizes() {
        assert_eq!(size("10GiB"), Ok(10 << 30));
        assert_eq!(size("1MB"), Ok(1_000_000));
        assert_eq!(size("0"), Ok(0));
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

    #[test]
    fn collector_requires_url_and_otlp_feature() {
        let error_for = |text| collector(text).err().unwrap_or_default();
        assert_eq!(error_for(""), "");
        if trued_runtime::telemetry::traces::ENABLED {
            assert_eq!(error_for("http://127.0.0.1:4318"), "");
            assert_eq!(error_for("https://traces.example"), "");
            assert!(error_for("traces.example:4318").contains("is not a URL"));
        } else {
            assert!(error_for("http://127.0.0.1:4318").contains("built without trace export"));
        }
    }

    #[test]
    fn with_password_escapes_special_characters() {
        assert_eq!(
            with_password("postgres://me@h/db", "a/b@c%"),
            "postgres://me:a%2Fb%40c%25@h/db"
        );
        assert_eq!(
            with_password("postgres://me:old@h,i/db?x=1", "new"),
            "postgres://me:new@h,i/db?x=1"
        );
        assert_eq!(with_password("sqlite:trued.db", "new"), "sqlite:trued.db");
    }

    #[test]
    fn mask_url_hides_passwords() {
        assert_eq!(mask_url("postgres://me:se@cret@host/db"), "postgres://me:…@host/db");
        assert_eq!(
            mask_url("postgres://me@host/db?password=secret&x=1"),
            "postgres://me@host/db?password=…&x=1"
        );
        assert_eq!(mask_url("sqlite:trued.db"), "sqlite:trued.db");
    }
}
