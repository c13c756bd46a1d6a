//! Admin operations that manage pull mirrors. None returns or audits credentials.

mod prefixes;
mod settings;

use self::settings::{audit_detail, change_detail, changed_settings, new_settings, parse_url};
use crate::change::{Change, changed};
use crate::content::recovery;
use crate::error::AdminError;
use crate::gate;
use crate::lookup::find_active_repository;
use crate::state::Admin;
use serde_json::json;
use trued_api_types::{
    AddMirrorRequest, AddMirrorResponse, ChangeResponse, MirrorDetails, MirrorList, PageQuery,
    RemoveMirrorRequest, SetMirrorRequest,
};
use trued_db::storage::mirrors::{self, Mirror};
use trued_db::storage::repositories;
use trued_model::audit::AuditAction;
use trued_model::goal::GoalEvent;
use trued_model::hmac::hmac;
use trued_model::id::RepositoryId;
use trued_model::operator::Operator;
use trued_model::storage_limit;
use trued_model::write_gate::{Actor, Create, MirrorWrite};

pub async fn list(admin: &Admin, query: PageQuery) -> Result<MirrorList, AdminError> {
    let after = RepositoryId(query.after.parse().unwrap_or(0));
    let limit = query.limit();
    let rows = mirrors::page(&admin.db, after, limit).await?;
    let is_full = i64::try_from(rows.len()) == Ok(limit);
    let next = rows.last().filter(|_| is_full).map(|last| last.repository_id.to_string());
    let prefixes = if after.0 == 0 { prefixes::list(admin).await? } else { Vec::new() };
    Ok(MirrorList { mirrors: rows.into_iter().map(details).collect(), prefixes, next })
}

pub async fn show(admin: &Admin, name: String) -> Result<MirrorDetails, AdminError> {
    let shown = match prefixes::find(admin, &name).await? {
        Some(prefix) => prefixes::details(prefix),
        None => details(find(admin, &name).await?),
    };
    Ok(MirrorDetails { webhook_secret: Some(webhook_secret(admin, &shown.name)), ..shown })
}

/// Derived, so that it needs no storage and survives the loss of the database.
pub fn webhook_secret(admin: &Admin, name: &str) -> String {
    let text = format!("webhook of the mirror {}", name.to_ascii_lowercase());
    hex::encode(hmac(&admin.checksum_key.secret, text.as_bytes()))
}

pub(crate) fn details(mirror: Mirror) -> MirrorDetails {
    let refusal = mirror.growth_refusal.map(|reason| storage_limit::refusal(&reason).reason);
    MirrorDetails {
        name: mirror.name,
        url: mirror.url,
        refs: mirror.refs.iter().map(str::to_owned).collect(),
        interval_ms: mirror.interval_ms,
        max_staleness_ms: mirror.max_staleness_ms,
        protected: mirror.protected,
        held: mirror.holds,
        due_at: mirror.due_at,
        pulled_at: mirror.pulled_at,
        lag_ms: mirror.now.since(mirror.pulled_at.unwrap_or(mirror.created_at)).into(),
        error: refusal.or(mirror.error),
        lfs_warning: mirror.lfs_warning,
        webhook_secret: None,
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
    if name.ends_with('*') {
        return prefixes::add(admin, &operator, &request).await;
    }
    let url = parse_url(&request.url)?;
    let settings = new_settings(admin, &url, &request)?;

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let Some(repository) = repositories::by_name(&admin.db, name).await? else {
        gate::permit_name(admin, &operator, Create::New, name, None).await?;
        let preview = async {
            let message = format!("{name} would be created as a mirror of {url}");
            Ok(AddMirrorResponse {
                message,
                changed: false,
                has_refs: None,
                exposes_private: false,
            })
        };
        let fail = async { Err(AdminError::not_found(format!("repository {name:?} not found"))) };
        return change.preview_or_apply(preview, fail).await;
    };
    if let Some(existing) = mirrors::by_id(&admin.db, repository.id).await? {
        return Err(AdminError::refused(format!("{name} is already a mirror of {}", existing.url))
            .hint("use `trued mirror set`"));
    }

    let permit = gate::permit(admin, &operator, MirrorWrite::Pull, repository.id).await?;
    let notice = recovery::notice(admin, &[repository.id]).await?;
    let has_refs = Some(!admin.storage.is_empty(repository.id).await?);
    let preview = async {
        let message = format!("{name} would become a mirror of {url}");
        Ok(AddMirrorResponse { message, changed: false, has_refs, exposes_private: false })
    };
    let write = async {
        if has_refs == Some(true) && !request.overwrite {
            return Err(AdminError::unsafe_now(format!(
                "{name} has refs that a pull would overwrite"
            )));
        }
        let db = change.audited(AuditAction::MirrorAdd, name, audit_detail(&settings));
        mirrors::set(&db, permit, &settings).await?;
        admin.storage.deliver_records(repository.id..=repository.id).await;
        admin.trigger.raise(GoalEvent::Requested);
        let message = format!("{name} is now a mirror of {url}; a pull is due{notice}");
        Ok(AddMirrorResponse { message, changed: true, has_refs, exposes_private: false })
    };
    change.preview_or_apply(preview, write).await
}

/// Changes a mirror's settings.
pub async fn set(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetMirrorRequest,
) -> Result<ChangeResponse, AdminError> {
    if let Some(prefix) = prefixes::find(admin, &name).await? {
        return prefixes::set(admin, &operator, prefix, &request).await;
    }
    let mirror = find(admin, &name).await?;
    let permit =
        gate::permit(admin, &operator, MirrorWrite::Configure, mirror.repository_id).await?;
    let name = &mirror.name;
    if request.url.is_some()
        && let Some(prefix) = mirrors::prefixes::covering(&admin.db, name).await?
    {
        let pattern = prefix.pattern();
        return Err(AdminError::refused(format!("the upstream of {name} is that of {pattern}"))
            .hint("move the whole prefix"));
    }
    let stored = mirror.settings(mirrors::credentials(&admin.db, &mirror).await?);
    let settings = changed_settings(admin, stored, &request)?;

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = format!("mirror {name} would be changed");
    let notice = recovery::notice(admin, &[mirror.repository_id]).await?;
    let write = async {
        let db = change.audited(AuditAction::MirrorSet, name, change_detail(&settings, &request));
        mirrors::set(&db, permit, &settings).await?;
        if request.accept {
            mirrors::request_pull(&admin.db, permit, true).await?;
        }
        admin.trigger.raise(GoalEvent::Requested);
        Ok(changed(format!("changed mirror {name}; a pull is due{notice}")))
    };
    change.apply(preview, write).await
}

/// Makes a pull due now. Not audited, because a forge may call it for every push.
pub async fn sync(admin: &Admin, name: String) -> Result<ChangeResponse, AdminError> {
    let mirror = find(admin, &name).await?;
    let permit =
        gate::permit(admin, Actor::Operator, MirrorWrite::Pull, mirror.repository_id).await?;
    mirrors::request_pull(&admin.db, permit, false).await?;
    admin.trigger.raise(GoalEvent::Requested);
    Ok(changed(format!("a pull of {} is due", mirror.name)))
}

/// Like [`sync`]. If `name` is a prefix, `path` is the repository as its forge calls it. A forge
/// sends events of all its repositories, so one that has no mirror is no error.
pub async fn sync_for_webhook(
    admin: &Admin,
    name: String,
    path: Option<&str>,
) -> Result<ChangeResponse, AdminError> {
    let Some(prefix) = prefixes::find(admin, &name).await? else { return sync(admin, name).await };
    let exact = path.map(|path| prefix.name_of_path(path)).unwrap_or_default();
    for name in [exact.clone(), exact.to_ascii_lowercase()] {
        if prefix.url_of(&name).is_some()
            && repositories::by_name(&admin.db, &name).await?.is_some()
        {
            return sync(admin, name).await;
        }
    }
    Ok(ChangeResponse {
        message: "the request names no existing mirror".to_owned(),
        changed: false,
    })
}

/// Stops mirroring and deletes the credentials. The repository stays and accepts pushes.
pub async fn remove(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RemoveMirrorRequest,
) -> Result<ChangeResponse, AdminError> {
    if let Some(prefix) = prefixes::find(admin, &name).await? {
        return prefixes::remove(admin, &operator, &prefix, &request).await;
    }
    let Mirror { repository_id, name, url, .. } = find(admin, &name).await?;
    if let Some(prefix) = mirrors::prefixes::covering(&admin.db, &name).await? {
        let pattern = prefix.pattern();
        return Err(AdminError::refused(format!("the names {pattern} are reserved for mirrors"))
            .hint("use `trued repo remove`, or remove the prefix with --writable"));
    }
    let permit = gate::permit(admin, &operator, MirrorWrite::Configure, repository_id).await?;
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
