//! Requests backups and reports their state.

use super::error::AdminError;
use super::fileservers::with_audit;
use super::repositories::find;
use super::state::Admin;
use trued_api_types::{BackupRequest, BackupStatus, ChangeResponse};
use trued_db::backups;
use trued_model::fleet::Repository;
use trued_model::goal::GoalEvent;
use trued_model::id::RepositoryId;
use trued_model::operator::Operator;

/// Schedules a backup and returns without waiting.
///
/// # Errors
/// Fails if backups are disabled, the repository does not exist or was removed, or on a database
/// error.
pub async fn request(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: BackupRequest,
) -> Result<ChangeResponse, AdminError> {
    let Repository { id, name, removed_at, .. } = find(admin, &name).await?;
    if removed_at.is_some() {
        return Err(AdminError::refused(format!("cannot back up repository {id}: it was removed")));
    }
    if backups::store_url(&admin.db).await?.is_none() {
        return Err(AdminError::refused(format!("cannot back up {name}: backups are disabled"))
            .hint("set backup.url on the controllers and workers"));
    }
    let kind = if request.full { "full backup" } else { "backup" };
    if request.dry_run {
        let message = format!("a {kind} of {name} would be requested");
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "id": id, "full": request.full });
    let db = with_audit(admin, &operator, "repo.backup", &name, request.reason.as_deref(), detail);
    backups::request(&db, id, request.full).await?;
    (admin.hooks.raise)(GoalEvent::BackupRequested);
    let message = format!("{kind} of {name} requested; `trued repo show {name}` shows the result");
    Ok(ChangeResponse { message, changed: true })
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
    Ok(Some(BackupStatus {
        due: backups::pending(&admin.db, id).await?.is_some(),
        backed_up_at: newest.map(|chain| chain.backed_up_at),
        version: newest.map(|chain| chain.version),
        verified_at: newest.map(|chain| chain.verified_at).filter(|at| *at > 0),
        error: chains.iter().rev().find_map(|chain| chain.error.clone()),
        chains: chains.len(),
    }))
}
