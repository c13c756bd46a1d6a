//! Requests backups and reports their state.

use crate::change::{Change, changed};
use crate::error::AdminError;
use crate::lookup::find_repository;
use crate::state::Admin;
use serde_json::json;
use trued_api_types::{BackupRequest, BackupStatus, ChangeResponse};
use trued_db::serving::pushes::rewind;
use trued_db::storage::backups::{self, BackupKind, Chain};
use trued_model::Timestamp;
use trued_model::audit::AuditAction;
use trued_model::fleet::Repository;
use trued_model::goal::GoalEvent;
use trued_model::id::RepositoryId;
use trued_model::operator::Operator;

/// Schedules a backup and returns without waiting.
pub async fn request(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: BackupRequest,
) -> Result<ChangeResponse, AdminError> {
    let Repository { id, name, removed_at, .. } = find_repository(admin, &name).await?;
    if removed_at.is_some() {
        return Err(AdminError::refused(format!("cannot back up repository {id}: it was removed")));
    }
    if backups::store_url(&admin.db).await?.is_none() {
        return Err(AdminError::refused(format!("cannot back up {name}: backups are disabled"))
            .hint("set backup.url on the controllers and workers"));
    }

    let noun = if request.full { "full backup" } else { "backup" };

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = format!("a {noun} of {name} would be requested");
    let write = async {
        let detail = json!({ "id": id, "full": request.full });
        let db = change.audited(AuditAction::RepoBackup, &name, detail);
        let kind = if request.full { BackupKind::Full } else { BackupKind::Incremental };
        backups::request(&db, id, kind).await?;
        admin.trigger.raise(GoalEvent::Requested);
        let message =
            format!("{noun} of {name} requested; `trued repo show {name}` shows the result");
        Ok(changed(message))
    };
    change.apply(preview, write).await
}

/// Returns the state of a repository's backup, or `None` if backups are disabled.
pub(crate) async fn status(
    admin: &Admin,
    id: RepositoryId,
) -> Result<Option<BackupStatus>, AdminError> {
    if backups::store_url(&admin.db).await?.is_none() {
        return Ok(None);
    }
    let chains = backups::chains(&admin.db, id).await?;
    let newest = chains.iter().rfind(|chain| chain.points > 0);
    let awaits_refill = newest.is_some_and(Chain::awaits_refill);
    let newest = newest.filter(|chain| !chain.predates_store);
    // The database stores 0 if no trial restore has run or the last one failed.
    let verified = newest.filter(|chain| chain.verified_at > Timestamp::EPOCH);
    let points = newest.map_or(0, |chain| chain.points);
    Ok(Some(BackupStatus {
        due: awaits_refill || backups::pending(&admin.db, id).await?.is_some(),
        backed_up_at: newest.map(|chain| chain.backed_up_at),
        version: newest.map(|chain| chain.version),
        verified_point: verified.and_then(|chain| chain.verified_point.clone()),
        verified_at: verified.map(|chain| chain.verified_at),
        unverified_points: verified.map_or(points, |chain| chain.unverified_points),
        error: chains.iter().rev().find_map(|chain| chain.error.clone()),
        chains: chains.len(),
        restoring: rewind::pending(&admin.db, id).await?.map(|request| request.backup_point),
    }))
}
