//! Admin operations that manage pull mirrors. None returns or audits credentials.

use super::error::AdminError;
use super::fileservers::with_audit;
use super::imports::check_repository_name;
use super::pagination::PageQuery;
use super::refs::find_active;
use super::state::Admin;
use trued_api_types::{
    AddMirrorRequest, AddMirrorResponse, ChangeResponse, MirrorDetails, MirrorList,
    RemoveMirrorRequest, SetMirrorRequest,
};
use trued_db::mirrors::{self, Mirror, MirrorSettings};
use trued_db::repositories;
use trued_model::DurationMs;
use trued_model::goal::GoalEvent;
use trued_model::id::RepositoryId;
use trued_model::mirror::{DEFAULT_REF_PATTERNS, MirrorCredentials, is_valid_pattern};
use trued_model::operator::Operator;
use trued_upstream::UpstreamUrl;

const DEFAULT_INTERVAL: DurationMs = 5 * 60_000;
const MAX_INTERVAL: DurationMs = 30 * 86_400_000;
/// Maximum total length of a mirror's ref patterns, in bytes.
const MAX_PATTERN_BYTES: usize = 4_000;

/// Lists mirrors.
///
/// # Errors
/// Fails on a database error.
pub async fn list(admin: &Admin, query: PageQuery) -> Result<MirrorList, AdminError> {
    let (after, limit) = (RepositoryId(query.after.parse().unwrap_or(0)), query.limit());
    let rows = mirrors::page(&admin.db, after, limit).await?;
    let is_full = i64::try_from(rows.len()) == Ok(limit);
    let next = rows.last().filter(|_| is_full).map(|last| last.repository_id.to_string());
    Ok(MirrorList { mirrors: rows.into_iter().map(details).collect(), next })
}

/// Returns one mirror.
///
/// # Errors
/// Fails if the repository is not a mirror, or on a database error.
pub async fn show(admin: &Admin, name: &str) -> Result<MirrorDetails, AdminError> {
    Ok(details(find(admin, name).await?))
}

pub(crate) fn details(mirror: Mirror) -> MirrorDetails {
    MirrorDetails {
        name: mirror.name,
        url: mirror.url,
        refs: mirror.refs.split(' ').map(str::to_owned).collect(),
        interval_ms: mirror.interval_ms,
        due_at: mirror.due_at,
        pulled_at: mirror.pulled_at,
        lag_ms: (mirror.now - mirror.pulled_at.unwrap_or(mirror.created_at)).max(0),
        error: mirror.error,
        lfs_warning: mirror.lfs_warning,
    }
}

async fn find(admin: &Admin, name: &str) -> Result<Mirror, AdminError> {
    let repository = find_active(admin, name).await?;
    mirrors::by_id(&admin.db, repository.id).await?.ok_or_else(|| {
        AdminError::not_found(format!("{} is not a mirror", repository.name))
            .hint("list mirrors with `trued mirror list`")
    })
}

/// Makes a repository a mirror. A dry run also accepts a repository that does not exist yet.
///
/// # Errors
/// Fails if a setting is invalid, if the repository is missing, is already a mirror or has refs
/// that may not be overwritten, or on a database error.
pub async fn add(
    admin: &Admin,
    operator: Operator,
    request: AddMirrorRequest,
) -> Result<AddMirrorResponse, AdminError> {
    let (name, url) = (&request.name, parse_url(&request.url)?);
    check_repository_name(name)?;
    let refs = join_patterns(&request.refs, DEFAULT_REF_PATTERNS)?;
    let interval_ms = check_interval(request.interval_ms.unwrap_or(DEFAULT_INTERVAL))?;
    let credentials = encode_credentials(&url, &request.credentials)?;
    let Some(repository) = repositories::by_name(&admin.db, name).await? else {
        if !request.dry_run {
            return Err(AdminError::not_found(format!("repository {name:?} not found")));
        }
        let message = format!("{name} would be created as a mirror of {url}");
        return Ok(AddMirrorResponse { message, changed: false, has_refs: None });
    };
    if let Some(existing) = mirrors::by_id(&admin.db, repository.id).await? {
        return Err(AdminError::refused(format!("{name} is already a mirror of {}", existing.url))
            .hint("use `trued mirror set`; to change the URL, first run `trued mirror remove`"));
    }
    let has_refs = Some(!(admin.hooks.is_empty)(repository.id).await?);
    if request.dry_run {
        let message = format!("{name} would become a mirror of {url}");
        return Ok(AddMirrorResponse { message, changed: false, has_refs });
    }
    if has_refs == Some(true) && !request.overwrite {
        return Err(AdminError::unsafe_now(format!("{name} has refs that a pull would overwrite")));
    }
    let detail =
        serde_json::json!({ "url": url.as_str(), "refs": refs, "interval_ms": interval_ms });
    let db = with_audit(admin, &operator, "mirror.add", name, request.reason.as_deref(), detail);
    let credentials = Some(credentials.as_str());
    let settings = MirrorSettings { url: url.as_str(), refs: &refs, interval_ms, credentials };
    mirrors::set(&db, repository.id, settings).await?;
    (admin.hooks.raise)(GoalEvent::PullRequested);
    let message = format!("{name} is now a mirror of {url}; a pull is due");
    Ok(AddMirrorResponse { message, changed: true, has_refs })
}

/// Changes a mirror's settings. The URL is fixed, so that the stored credentials cannot be directed
/// to another server.
///
/// # Errors
/// Fails if the repository is not a mirror or a setting is invalid, or on a database error.
pub async fn set(
    admin: &Admin,
    operator: Operator,
    name: &str,
    request: SetMirrorRequest,
) -> Result<ChangeResponse, AdminError> {
    let mirror = find(admin, name).await?;
    let (name, url) = (&mirror.name, parse_url(&mirror.url)?);
    let refs = join_patterns(&request.refs, &mirror.refs)?;
    let interval_ms = check_interval(request.interval_ms.unwrap_or(mirror.interval_ms))?;
    let credentials = request.credentials.map(|new| encode_credentials(&url, &new)).transpose()?;
    if request.dry_run {
        let message = format!("mirror {name} would be changed");
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({
        "refs": refs, "interval_ms": interval_ms, "new_credentials": credentials.is_some(),
    });
    let db = with_audit(admin, &operator, "mirror.set", name, request.reason.as_deref(), detail);
    let credentials = credentials.as_deref();
    let settings = MirrorSettings { url: &mirror.url, refs: &refs, interval_ms, credentials };
    mirrors::set(&db, mirror.repository_id, settings).await?;
    (admin.hooks.raise)(GoalEvent::PullRequested);
    Ok(ChangeResponse { message: format!("changed mirror {name}; a pull is due"), changed: true })
}

/// Makes a pull due now. Not audited, because a forge may call it for every push.
///
/// # Errors
/// Fails if the repository is not a mirror, or on a database error.
pub async fn sync(admin: &Admin, name: &str) -> Result<ChangeResponse, AdminError> {
    let mirror = find(admin, name).await?;
    mirrors::request_pull(&admin.db, mirror.repository_id).await?;
    (admin.hooks.raise)(GoalEvent::PullRequested);
    Ok(ChangeResponse { message: format!("a pull of {} is due", mirror.name), changed: true })
}

/// Stops mirroring and deletes the credentials. The repository stays and accepts pushes.
///
/// # Errors
/// Fails if the repository is not a mirror, or on a database error.
pub async fn remove(
    admin: &Admin,
    operator: Operator,
    name: &str,
    request: RemoveMirrorRequest,
) -> Result<ChangeResponse, AdminError> {
    let Mirror { repository_id, name, url, .. } = find(admin, name).await?;
    if request.dry_run {
        let message = format!("{name} would stop mirroring {url} and accept pushes");
        return Ok(ChangeResponse { message, changed: false });
    }
    let (reason, detail) = (request.reason.as_deref(), serde_json::json!({ "url": url }));
    let db = with_audit(admin, &operator, "mirror.remove", &name, reason, detail);
    mirrors::remove(&db, repository_id).await?;
    let message = format!("{name} no longer mirrors {url} and accepts pushes");
    Ok(ChangeResponse { message, changed: true })
}

fn parse_url(text: &str) -> Result<UpstreamUrl, AdminError> {
    text.parse::<UpstreamUrl>().map_err(|error| AdminError::bad_request(error.to_string()))
}

fn check_interval(interval_ms: DurationMs) -> Result<DurationMs, AdminError> {
    if (1_000..=MAX_INTERVAL).contains(&interval_ms) {
        return Ok(interval_ms);
    }
    Err(AdminError::bad_request("the interval must be between one second and 30 days"))
}

/// Validates ref patterns and joins them with spaces. Returns `fallback` if there are none.
fn join_patterns(patterns: &[String], fallback: &str) -> Result<String, AdminError> {
    let joined = if patterns.is_empty() { fallback.to_owned() } else { patterns.join(" ") };
    if joined.len() > MAX_PATTERN_BYTES {
        let message = format!("the ref patterns exceed {MAX_PATTERN_BYTES} bytes");
        return Err(AdminError::bad_request(message));
    }
    match patterns.iter().find(|pattern| !is_valid_pattern(pattern)) {
        Some(pattern) => Err(AdminError::bad_request(format!("invalid ref pattern {pattern:?}"))
            .hint("use a full ref name with at most one *, such as refs/heads/*")),
        None => Ok(joined),
    }
}

/// Checks that the credentials fit the transport, and serializes them.
fn encode_credentials(url: &UpstreamUrl, new: &MirrorCredentials) -> Result<String, AdminError> {
    let ssh = [new.ssh_private_key.is_some(), new.known_hosts.is_some()];
    let has_http = new.token.is_some() || new.username.is_some();
    if url.is_ssh() && (ssh.contains(&false) || has_http) {
        let message = "an SSH upstream requires a private key and known hosts, and takes no token";
        return Err(AdminError::bad_request(message));
    }
    if !url.is_ssh() && (ssh.contains(&true) || (has_http && new.token.is_none())) {
        let message = "an HTTP upstream takes only a token, optionally with a user name";
        return Err(AdminError::bad_request(message));
    }
    serde_json::to_string(new).map_err(|_| AdminError::failed("cannot encode the credentials"))
}
