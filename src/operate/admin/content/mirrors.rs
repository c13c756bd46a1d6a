//! Admin operations that manage pull mirrors. None returns or audits credentials.

use crate::change::{Change, changed};
use crate::content::recovery;
use crate::error::AdminError;
use crate::gate;
use crate::lookup::find_active_repository;
use crate::state::Admin;
use crate::validate::duration_within;
use serde_json::json;
use std::time::Duration;
use trued_api_types::{
    AddMirrorRequest, AddMirrorResponse, ChangeResponse, MirrorDetails, MirrorList, PageQuery,
    RemoveMirrorRequest, SetMirrorRequest,
};
use trued_db::storage::mirrors::{self, Mirror, MirrorSettings};
use trued_db::storage::repositories;
use trued_model::Millis;
use trued_model::audit::AuditAction;
use trued_model::goal::GoalEvent;
use trued_model::humanize::format_duration;
use trued_model::id::RepositoryId;
use trued_model::mirror::{MirrorCredentials, MirrorSecret, RefPatterns, is_valid_pattern};
use trued_model::operator::Operator;
use trued_model::recovery_key::Sealed;
use trued_model::storage_limit;
use trued_model::write_gate::Actor;
use trued_model::write_gate::Write;
use trued_runtime::recovery_key::Purpose;
use trued_upstream::UpstreamUrl;

const DEFAULT_INTERVAL: Duration = Duration::from_mins(5);
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_hours(30 * 24);
/// Maximum total length of a mirror's ref patterns, in bytes.
const MAX_PATTERN_BYTES: usize = 4_000;

pub async fn list(admin: &Admin, query: PageQuery) -> Result<MirrorList, AdminError> {
    let after = RepositoryId(query.after.parse().unwrap_or(0));
    let limit = query.limit();
    let rows = mirrors::page(&admin.db, after, limit).await?;
    let is_full = i64::try_from(rows.len()) == Ok(limit);
    let next = rows.last().filter(|_| is_full).map(|last| last.repository_id.to_string());
    Ok(MirrorList { mirrors: rows.into_iter().map(details).collect(), next })
}

pub async fn show(admin: &Admin, name: String) -> Result<MirrorDetails, AdminError> {
    Ok(details(find(admin, &name).await?))
}

pub(crate) fn details(mirror: Mirror) -> MirrorDetails {
    let refusal = mirror.growth_refusal.map(|reason| storage_limit::refusal(&reason).reason);
    MirrorDetails {
        name: mirror.name,
        url: mirror.url,
        refs: mirror.refs.iter().map(str::to_owned).collect(),
        interval_ms: mirror.interval_ms,
        due_at: mirror.due_at,
        pulled_at: mirror.pulled_at,
        lag_ms: mirror.now.since(mirror.pulled_at.unwrap_or(mirror.created_at)).into(),
        error: refusal.or(mirror.error),
        lfs_warning: mirror.lfs_warning,
    }
}

async fn find(admin: &Admin, name: &str) -> Result<Mirror, AdminError> {
    let repository = find_active_repository(admin, name).await?;
    mirrors::by_id(&admin.db, repository.id).await?.ok_or_else(|| {
        AdminError::not_found(format!("{} is not a mirror", repository.name))
            .hint("list mirrors with `trued mirror list`")
    })
}

/// Makes a repository a mirror. A dry run also accepts a repository that does not exist yet.
pub async fn add(
    admin: &Admin,
    operator: Operator,
    request: AddMirrorRequest,
) -> Result<AddMirrorResponse, AdminError> {
    let name = &request.name;
    let url = parse_url(&request.url)?;
    let refs = check_patterns(&request.refs, RefPatterns::default())?;
    let interval = check_interval(request.interval_ms.unwrap_or(DEFAULT_INTERVAL.into()))?;
    let credentials = seal_credentials(admin, &url, &request.credentials)?;

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let Some(repository) = repositories::by_name(&admin.db, name).await? else {
        gate::permit_name(admin, &operator, Write::Create, name, None).await?;
        let preview = async {
            let message = format!("{name} would be created as a mirror of {url}");
            Ok(AddMirrorResponse { message, changed: false, has_refs: None })
        };
        let fail = async { Err(AdminError::not_found(format!("repository {name:?} not found"))) };
        return change.preview_or_apply(preview, fail).await;
    };
    if let Some(existing) = mirrors::by_id(&admin.db, repository.id).await? {
        return Err(AdminError::refused(format!("{name} is already a mirror of {}", existing.url))
            .hint("use `trued mirror set`; to change the URL, first run `trued mirror remove`"));
    }

    let permit = gate::permit(admin, &operator, Write::Grow, repository.id).await?;
    let notice = recovery::notice(admin, &[repository.id]).await?;
    let has_refs = Some(!admin.storage.is_empty(repository.id).await?);
    let preview = async {
        let message = format!("{name} would become a mirror of {url}");
        Ok(AddMirrorResponse { message, changed: false, has_refs })
    };
    let write = async {
        if has_refs == Some(true) && !request.overwrite {
            return Err(AdminError::unsafe_now(format!(
                "{name} has refs that a pull would overwrite"
            )));
        }
        let detail = json!({
            "url": url.as_str(),
            "refs": refs.as_str(),
            "interval_ms": Millis::from(interval),
        });
        let db = change.audited(AuditAction::MirrorAdd, name, detail);
        let credentials = credentials.as_ref();
        let settings = MirrorSettings { url: url.as_str(), refs: &refs, interval, credentials };
        mirrors::set(&db, permit, settings).await?;
        admin.storage.deliver_records(repository.id..=repository.id).await;
        admin.trigger.raise(GoalEvent::Requested);
        let message = format!("{name} is now a mirror of {url}; a pull is due{notice}");
        Ok(AddMirrorResponse { message, changed: true, has_refs })
    };
    change.preview_or_apply(preview, write).await
}

/// Changes a mirror's settings. The URL is fixed, so that the stored credentials cannot be directed
/// to another server.
pub async fn set(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetMirrorRequest,
) -> Result<ChangeResponse, AdminError> {
    let mirror = find(admin, &name).await?;
    let permit = gate::permit(admin, &operator, Write::Configure, mirror.repository_id).await?;
    let name = &mirror.name;
    let url = parse_url(&mirror.url)?;
    let credentials = match &request.credentials {
        Some(new) => seal_credentials(admin, &url, new)?,
        None => mirrors::credentials(&admin.db, &mirror).await?,
    };
    let refs = check_patterns(&request.refs, mirror.refs)?;
    let interval = check_interval(request.interval_ms.unwrap_or(mirror.interval_ms))?;

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = format!("mirror {name} would be changed");
    let notice = recovery::notice(admin, &[mirror.repository_id]).await?;
    let write = async {
        let detail = json!({
            "refs": refs.as_str(),
            "interval_ms": Millis::from(interval),
            "new_credentials": request.credentials.is_some(),
        });
        let db = change.audited(AuditAction::MirrorSet, name, detail);
        let credentials = credentials.as_ref();
        let settings = MirrorSettings { url: &mirror.url, refs: &refs, interval, credentials };
        mirrors::set(&db, permit, settings).await?;
        admin.trigger.raise(GoalEvent::Requested);
        Ok(changed(format!("changed mirror {name}; a pull is due{notice}")))
    };
    change.apply(preview, write).await
}

/// Makes a pull due now. Not audited, because a forge may call it for every push.
pub async fn sync(admin: &Admin, name: String) -> Result<ChangeResponse, AdminError> {
    let mirror = find(admin, &name).await?;
    let permit = gate::permit(admin, Actor::Operator, Write::Grow, mirror.repository_id).await?;
    mirrors::request_pull(&admin.db, permit).await?;
    admin.trigger.raise(GoalEvent::Requested);
    Ok(changed(format!("a pull of {} is due", mirror.name)))
}

/// Stops mirroring and deletes the credentials. The repository stays and accepts pushes.
pub async fn remove(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RemoveMirrorRequest,
) -> Result<ChangeResponse, AdminError> {
    let Mirror { repository_id, name, url, .. } = find(admin, &name).await?;
    let permit = gate::permit(admin, &operator, Write::Configure, repository_id).await?;
    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = format!("{name} would stop mirroring {url} and accept pushes");
    let notice = recovery::notice(admin, &[repository_id]).await?;
    let write = async {
        let detail = json!({ "url": url });
        let db = change.audited(AuditAction::MirrorRemove, &name, detail);
        mirrors::remove(&db, permit).await?;
        let message = format!("{name} no longer mirrors {url} and accepts pushes{notice}");
        Ok(changed(message))
    };
    change.apply(preview, write).await
}

fn parse_url(text: &str) -> Result<UpstreamUrl, AdminError> {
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
