//! Checks the settings of a mirror or a prefix, and seals its credentials.

use crate::error::AdminError;
use crate::state::Admin;
use crate::validate::duration_within;
use serde_json::{Value, json};
use std::time::Duration;
use trued_api_types::{AddMirrorRequest, SetMirrorRequest};
use trued_model::Millis;
use trued_model::humanize::format_duration;
use trued_model::mirror::{
    MirrorCredentials, MirrorSecret, MirrorSettings, RefPatterns, is_valid_pattern, split_url,
};
use trued_model::recovery_key::Sealed;
use trued_runtime::recovery_key::Purpose;
use trued_upstream::UpstreamUrl;

const DEFAULT_INTERVAL: Duration = Duration::from_mins(5);
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_hours(30 * 24);
/// Maximum total length of a mirror's ref patterns, in bytes.
const MAX_PATTERN_BYTES: usize = 4_000;

pub(super) fn new_settings(
    admin: &Admin,
    url: &UpstreamUrl,
    request: &AddMirrorRequest,
) -> Result<MirrorSettings, AdminError> {
    Ok(MirrorSettings {
        url: url.as_str().to_owned(),
        refs: check_patterns(&request.refs, RefPatterns::default())?,
        interval_ms: check_interval(request.interval_ms.unwrap_or(DEFAULT_INTERVAL.into()))?.into(),
        max_staleness_ms: request.max_staleness_ms.map(check_staleness).transpose()?,
        protected: request.protected.unwrap_or(false),
        credentials: seal_credentials(admin, url, &request.credentials)?,
    })
}

pub(super) fn changed_settings(
    admin: &Admin,
    old: MirrorSettings,
    request: &SetMirrorRequest,
) -> Result<MirrorSettings, AdminError> {
    let kept_staleness = old.max_staleness_ms.filter(|_| !request.unlimited_staleness);
    let url = parse_url(request.url.as_ref().unwrap_or(&old.url))?;
    Ok(MirrorSettings {
        credentials: match (&request.credentials, old.credentials) {
            (Some(new), _) => seal_credentials(admin, &url, new)?,
            (None, Some(sealed)) if url.as_str() != old.url => reseal(admin, &sealed, &url)?,
            (None, kept) => kept,
        },
        refs: check_patterns(&request.refs, old.refs)?,
        interval_ms: check_interval(request.interval_ms.unwrap_or(old.interval_ms))?.into(),
        max_staleness_ms: request
            .max_staleness_ms
            .map(check_staleness)
            .transpose()?
            .or(kept_staleness),
        protected: request.protected.unwrap_or(old.protected),
        url: url.as_str().to_owned(),
    })
}

/// Stored credentials follow a move only on their server, or an admin could direct them to any.
fn reseal(admin: &Admin, sealed: &Sealed, url: &UpstreamUrl) -> Result<Option<Sealed>, AdminError> {
    let server = |url: &UpstreamUrl| (url.http_origin(), split_url(url.as_str()).0.to_owned());
    let secret = admin.recovery_keys.unseal::<MirrorSecret>(Purpose::MirrorCredentials, sealed);
    match secret {
        Ok(secret) if server(&parse_url(&secret.url)?) == server(url) => {
            seal_credentials(admin, url, &secret.credentials)
        }
        _ => Err(AdminError::refused(format!("the stored credentials are not for {url}"))
            .hint("give them again, with --source-token-file or --source-key-file")),
    }
}

pub(super) fn audit_detail(settings: &MirrorSettings) -> Value {
    json!({
        "url": settings.url,
        "refs": settings.refs.as_str(),
        "interval_ms": settings.interval_ms,
        "max_staleness_ms": settings.max_staleness_ms,
        "protected": settings.protected,
    })
}

pub(super) fn change_detail(settings: &MirrorSettings, request: &SetMirrorRequest) -> Value {
    let mut detail = audit_detail(settings);
    detail["new_credentials"] = request.credentials.is_some().into();
    detail["accept"] = request.accept.into();
    detail
}

fn check_staleness(requested: Millis) -> Result<Millis, AdminError> {
    duration_within(requested, Duration::ZERO..=MAX_INTERVAL).map(Millis::from).ok_or_else(|| {
        let max = format_duration(MAX_INTERVAL);
        AdminError::bad_request(format!("the staleness must be between 0s and {max}"))
    })
}

pub(super) fn parse_url(text: &str) -> Result<UpstreamUrl, AdminError> {
    text.parse::<UpstreamUrl>().map_err(|error| AdminError::bad_request(error.to_string()))
}

fn check_interval(requested: Millis) -> Result<Duration, AdminError> {
    duration_within(requested, MIN_INTERVAL..=MAX_INTERVAL).ok_or_else(|| {
        let min = format_duration(MIN_INTERVAL);
        let max = format_duration(MAX_INTERVAL);
        AdminError::bad_request(format!("the interval must be between {min} and {max}"))
    })
}

/// Validates ref patterns. Returns `fallback` if there are none.
fn check_patterns(patterns: &[String], fallback: RefPatterns) -> Result<RefPatterns, AdminError> {
    let refs = if patterns.is_empty() { fallback } else { RefPatterns::new(patterns) };
    if refs.as_str().len() > MAX_PATTERN_BYTES {
        let message = format!("the ref patterns exceed {MAX_PATTERN_BYTES} bytes");
        return Err(AdminError::bad_request(message));
    }
    match patterns.iter().find(|pattern| !is_valid_pattern(pattern)) {
        Some(pattern) => Err(AdminError::bad_request(format!("invalid ref pattern {pattern:?}"))
            .hint("use a full ref name with at most one *, such as refs/heads/*")),
        None => Ok(refs),
    }
}

/// Checks that the credentials fit the transport, and seals them. Returns `None` if they are empty,
/// so that a public upstream does not depend on the recovery key.
fn seal_credentials(
    admin: &Admin,
    url: &UpstreamUrl,
    new: &MirrorCredentials,
) -> Result<Option<Sealed>, AdminError> {
    let has_all_ssh = new.ssh_private_key.is_some() && new.known_hosts.is_some();
    let has_any_ssh = new.ssh_private_key.is_some() || new.known_hosts.is_some();
    let has_http = new.token.is_some() || new.username.is_some();
    if url.is_ssh() && (!has_all_ssh || has_http) {
        let message = "an SSH upstream requires a private key and known hosts, and takes no token";
        return Err(AdminError::bad_request(message));
    }
    if !url.is_ssh() && (has_any_ssh || (has_http && new.token.is_none())) {
        let message = "an HTTP upstream takes only a token, optionally with a user name";
        return Err(AdminError::bad_request(message));
    }
    if !has_any_ssh && !has_http {
        return Ok(None);
    }
    let secret = MirrorSecret { url: url.as_str().to_owned(), credentials: new.clone() };
    admin.recovery_keys.seal(Purpose::MirrorCredentials, &secret).map(Some).map_err(|error| {
        AdminError::refused(format!("the controller cannot seal the credentials: {error}"))
            .hint("see RECOVERY_KEY_MISSING in `trued status`")
    })
}
