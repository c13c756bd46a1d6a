//! Operations that request a purge of unreachable objects and report its progress.

use super::error::AdminError;
use super::fileservers::with_audit;
use super::repositories::{find, goals_with_step};
use super::state::Admin;
use trued_api_types::{ChangeResponse, PendingFileserver, PurgeProgress, PurgeUnreachableRequest};
use trued_db::{prunes, quarantine, repositories};
use trued_model::attempt::Step;
use trued_model::goal::GoalEvent;
use trued_model::humanize::{format_count, format_duration};
use trued_model::id::RepositoryId;
use trued_model::operator::Operator;

/// Requests the purge and returns without waiting.
///
/// # Errors
/// Fails if the reason is missing, the repository does not exist or was removed, no goal runs the
/// repair, or on a database error.
pub async fn request(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: PurgeUnreachableRequest,
) -> Result<ChangeResponse, AdminError> {
    if request.reason.trim().is_empty() {
        return Err(AdminError::bad_request("a reason is required to purge unreachable objects"));
    }
    let repository = find(admin, &name).await?;
    let (id, name) = (repository.id, &repository.name);
    if repository.removed_at.is_some() {
        return Err(AdminError::refused(format!("cannot purge repository {id}: it was removed"))
            .hint(format!("`trued repo undelete {id}` restores it")));
    }
    let goals = goals_with_step(admin, Step::PurgeUnreachable);
    if goals.is_empty() {
        return Err(AdminError::refused(format!("cannot purge {name}: no goal runs the purge"))
            .hint("install a goal whose repair has the step `purge-unreachable`"));
    }
    if request.dry_run {
        let replicas = repositories::replicas_of(&admin.db, &[id]).await?.len();
        let quarantined = quarantine::for_repositories(&admin.db, &[id]).await?.len();
        let chains = prunes::earlier_chains(&admin.db, id, true).await?.len();
        let message = format!(
            "every object that no ref of {name} reaches would be permanently deleted from {}, \
             along with {} and any orphaned ones; earlier force-pushes and deletions could no \
             longer be undone. {}, LFS objects and a mirror's upstream would not change",
            format_count(replicas, "replica"),
            format_count(quarantined, "quarantined replica"),
            format_count(chains, "existing backup chain"),
        );
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "id": id, "version": repository.version });
    let reason = Some(request.reason.as_str());
    let db = with_audit(admin, &operator, "repo.purge-unreachable", name, reason, detail);
    prunes::request(&db, id, &goals).await?;
    (admin.hooks.raise)(GoalEvent::PurgeUnreachableRequested);
    let message = format!("purge of the unreachable objects of {name} requested");
    Ok(ChangeResponse { message, changed: true })
}

/// Returns the progress of the latest purge.
///
/// # Errors
/// Fails if the repository does not exist or was never purged, or on a database error.
pub async fn progress(admin: &Admin, name: String) -> Result<PurgeProgress, AdminError> {
    let id = find(admin, &name).await?.id;
    let Some(last) = prunes::last(&admin.db, id).await? else {
        return Err(AdminError::not_found(format!("no purge was requested for {name}")));
    };
    let remaining = prunes::pending(&admin.db, id).await?.into_iter();
    let remaining = remaining
        .map(|(fileserver, state, has_copy)| PendingFileserver { fileserver, state, has_copy })
        .collect();
    let backup_chains = prunes::earlier_chains(&admin.db, id, false).await?;
    Ok(PurgeProgress { requested_at: last.requested_at, remaining, backup_chains })
}

/// Refuses to undo a push that precedes the last purge, even if the objects still exist: the undo
/// would make them reachable again. `subject` names the push.
pub(super) async fn check_undo(
    admin: &Admin,
    id: RepositoryId,
    base_version: i64,
    subject: &str,
) -> Result<(), AdminError> {
    let last = prunes::last(&admin.db, id).await?;
    let Some(last) = last.filter(|last| base_version < last.version) else { return Ok(()) };
    let age = format_duration(admin.db.now().await? - last.requested_at);
    let message =
        format!("cannot undo {subject}: unreachable objects were purged after it, {age} ago");
    Err(AdminError::refused(message).hint("push the refs from a clean clone"))
}
