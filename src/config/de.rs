//! Validating functions for `#[serde(deserialize_with)]`. Every value arrives as text.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use serde::de::{Deserialize as _, Deserializer, Error as _};
use trued_model::DurationMs;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::traffic::AdmissionMode;
use trued_model::units::to_duration;
use trued_model::wire::read::CloneFilter;
use trued_object_store::StoreUrl;

use crate::value;

const ADDRESS: &str = "an address such as 127.0.0.1:7080";

/// Parses text. `expected` describes the allowed values if the input is not text.
fn parse<'de, D: Deserializer<'de>, T>(
    input: D,
    expected: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<T, D::Error> {
    let text = String::deserialize(input).map_err(|_| format!("expected {expected}"));
    text.and_then(|text| parse(&text)).map_err(D::Error::custom)
}

/// Validates text and returns it unchanged.
fn checked<'de, D: Deserializer<'de>>(
    input: D,
    expected: &str,
    check: fn(&str) -> Result<(), String>,
) -> Result<String, D::Error> {
    parse(input, expected, |text| check(text).map(|()| text.to_owned()))
}

pub fn text<'de, D: Deserializer<'de>, T: From<String>>(input: D) -> Result<T, D::Error> {
    parse(input, "a string", |text| Ok(text.to_owned().into()))
}

/// A path, or `None` for an empty string.
pub fn optional_path<'de, D: Deserializer<'de>>(input: D) -> Result<Option<PathBuf>, D::Error> {
    parse(input, "a string", |text| Ok((!text.is_empty()).then(|| text.into())))
}

/// A directory or an S3 prefix, or `None` for an empty string.
pub fn store_url<'de, D: Deserializer<'de>>(input: D) -> Result<Option<StoreUrl>, D::Error> {
    parse(input, "a string", |text| (!text.is_empty()).then(|| text.parse()).transpose())
}

/// A list separated by whitespace.
pub fn words<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    parse(input, "a string", |text| Ok(text.split_whitespace().map(str::to_owned).collect()))
}

pub fn hidden_refs<'de, D: Deserializer<'de>>(input: D) -> Result<HiddenRefs, D::Error> {
    parse(input, "a string", |text| Ok(HiddenRefs::parse(text)))
}

pub fn boolean<'de, D: Deserializer<'de>>(input: D) -> Result<bool, D::Error> {
    parse(input, "true or false", value::boolean)
}

/// An integer from `MIN` to `MAX`, inclusive.
pub fn count<
    'de,
    D: Deserializer<'de>,
    T: TryFrom<u32, Error: Display>,
    const MIN: u32,
    const MAX: u32,
>(
    input: D,
) -> Result<T, D::Error> {
    let count = parse(input, "a whole number", |text| value::count(text, MIN, MAX))?;
    T::try_from(count).map_err(D::Error::custom)
}

/// A duration, in milliseconds.
pub fn millis<'de, D: Deserializer<'de>>(input: D) -> Result<DurationMs, D::Error> {
    parse(input, "a duration such as 500ms, 20s, 30m, 2h, 7d", value::duration)
}

pub fn duration<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    millis(input).map(to_duration)
}

/// A lease duration, in milliseconds. Rejects values above the maximum lease duration.
pub fn lease_millis<'de, D: Deserializer<'de>>(input: D) -> Result<DurationMs, D::Error> {
    parse(input, "a duration such as 20s, at most 10m", value::lease)
}

pub fn lease<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    lease_millis(input).map(to_duration)
}

pub fn size<'de, D: Deserializer<'de>>(input: D) -> Result<i64, D::Error> {
    parse(input, "a size such as 0, 512MiB, 10GiB", value::size)
}

/// The size of a memory budget in bytes. A smaller one would refuse ordinary requests.
pub fn memory_budget<'de, D: Deserializer<'de>>(input: D) -> Result<usize, D::Error> {
    parse(input, "a size such as 640MiB, 4GiB", |text| {
        let bytes = usize::try_from(value::size(text)?).ok();
        bytes.filter(|bytes| *bytes >= 64 << 20).ok_or_else(|| format!("{text:?} is below 64MiB"))
    })
}

/// A size in bytes, or `None` for 0.
pub fn nonzero_size<'de, D: Deserializer<'de>>(input: D) -> Result<Option<i64>, D::Error> {
    size(input).map(|bytes| (bytes > 0).then_some(bytes))
}

/// `true` for `admin` and `false` for `token`.
pub fn is_admin<'de, D: Deserializer<'de>>(input: D) -> Result<bool, D::Error> {
    parse(input, "admin or token", |text| match text {
        "admin" | "token" => Ok(text == "admin"),
        _ => Err(format!("{text:?} is neither admin nor token")),
    })
}

pub fn admission_mode<'de, D: Deserializer<'de>>(input: D) -> Result<AdmissionMode, D::Error> {
    parse(input, "enforce, observe or off", |text| {
        text.parse::<AdmissionMode>().map_err(|error| error.to_string())
    })
}

pub fn address<'de, D: Deserializer<'de>>(input: D) -> Result<SocketAddr, D::Error> {
    parse(input, ADDRESS, value::address)
}

/// A socket address, or `None` for an empty string.
pub fn optional_address<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<SocketAddr>, D::Error> {
    parse(input, ADDRESS, |text| (!text.is_empty()).then(|| value::address(text)).transpose())
}

pub fn networks<'de, D: Deserializer<'de>, T: FromStr<Err = String>>(
    input: D,
) -> Result<T, D::Error> {
    parse(input, "addresses or CIDR blocks, such as 10.0.0.0/8 ::1", str::parse)
}

pub fn schedule<'de, D: Deserializer<'de>>(input: D) -> Result<cron::Schedule, D::Error> {
    parse(input, "a cron expression with seconds, such as 0 */2 * * * *", value::schedule)
}

pub fn filters<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<CloneFilter>, D::Error> {
    parse(input, "filter kinds, such as blob:none tree", value::filters)
}

pub fn database_url<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    checked(input, "sqlite:PATH or postgres://…", value::database_url)
}

pub fn redis_url<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    checked(input, "redis://HOST:PORT or rediss://HOST:PORT", value::redis_url)
}

pub fn http_url<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    checked(input, "http://HOST:PORT/PATH", value::http_url)
}

/// An HTTP URL, with trailing slashes removed.
pub fn base_url<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    http_url(input).map(|url| url.trim_end_matches('/').to_owned())
}

/// An SSH URL, with trailing slashes removed.
pub fn ssh_url<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    parse(input, "ssh://USER@HOST:PORT", |text| {
        let host = text.strip_prefix("ssh://").unwrap_or_default().trim_end_matches('/');
        if text.is_empty() || !host.is_empty() && !host.contains(char::is_whitespace) {
            return Ok(text.trim_end_matches('/').to_owned());
        }
        Err(format!("{text:?} is not a URL such as ssh://git@git.example:2222"))
    })
}

/// The URL of an OTLP trace collector.
pub fn collector<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    checked(input, "http://HOST:PORT", value::collector)
}
