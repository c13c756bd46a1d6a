//! Operations that request a purge of unreachable objects and report its progress.

use crate::change::{Change, changed, unchanged};
use crate::content::forks;
use crate::error::AdminError;
use crate::gate;
use crate::loaded_goals::goals_with_step;
use crate::lookup::find_repository;
use crate::state::Admin;
use crate::validate::reason;
use serde_json::json;
use trued_api_types::{ChangeResponse, PendingFileserver, PurgeProgress, PurgeUnreachableRequest};
use trued_db::storage::prunes::{self, Before, PendingPrune};
use trued_db::storage::{quarantine, repositories};
use trued_model::audit::AuditAction;
use trued_model::goal::GoalEvent;
use trued_model::humanize::{format_count, format_duration};
use trued_model::id::RepositoryId;
use trued_model::operator::Operator;
use trued_model::step::Step;
use trued_model::write_gate::Write;

/// Requests the purge and returns without waiting.
pub async fn request(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: PurgeUnreachableRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    let repository = find_repository(admin, &name).await?;
    let id = repository.id;
    let permit = gate::permit(admin, &operator, Write::Configure, id).await?;
    let name = &repository.name;
    if repository.removed_at.is_some() {
        return Err(AdminError::refused(format!("cannot purge repository {id}: it was removed"))
            .hint(format!("`trued repo undelete {id}` restores it")));
    }
    let goals = goals_with_step(admin, Step::PurgeUnreachable);
    if goals.is_empty() {
        return Err(AdminError::refused(format!("cannot purge {name}: no goal runs the purge"))
            .hint("install a goal whose repair has the step `purge-unreachable`"));
    }

    let forks = forks::notice(admin, id).await?;
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = async {
        let replicas = repositories::replicas_of(&admin.db, &[id]).await?.len();
        let quarantined = quarantine::for_repositories(&admin.db, &[id]).await?.len();
        let chains = prunes::earlier_chains(&admin.db, id, Before::NextRequest).await?.len();
        let message = format!(
            "every object that no ref of {name} reaches would be permanently deleted from {}, \
             along with {} and any orphaned ones; earlier force-pushes and deletions could no \
             longer be undone. {}, LFS objects and a mirror's upstream would not change{forks}",
            format_count(replicas, "replica"),
            format_count(quarantined, "quarantined replica"),
            format_count(chains, "existing backup chain"),
        );
        Ok(unchanged(message))
    };
    let write = async {
        let detail = json!({ "id": id, "version": repository.version });
        let db = change.audited(AuditAction::RepoPurgeUnreachable, name, detail);
        prunes::request(&db, permit, &goals).await?;
        admin.trigger.raise(GoalEvent::Requested);
        let message = format!("purge of the unreachable objects of {name} requested{forks}");
        Ok(changed(message))
    };
    change.preview_or_apply(preview, write).await
}

/// Returns the progress of the latest purge.
pub async fn progress(admin: &Admin, name: String) -> Result<PurgeProgress, AdminError> {
    let id = find_repository(admin, &name).await?.id;
    let Some(last) = prunes::last(&admin.db, id).await? else {
        return Err(AdminError::not_found(format!("no purge was requested for {name}")));
    };
    let unfinished_forks =
        prunes::unfinished_forks(&admin.db, id).await?.into_iter().map(|fork| fork.0).collect();
    let remaining = prunes::pending(&admin.db, id)
        .await?
        .into_iter()
        .map(|PendingPrune { fileserver, state, has_copy }| PendingFileserver {
            fileserver,
            state,
            has_copy,
        })
        .collect();
    let backup_chains = prunes::earlier_chains(&admin.db, id, Before::LastRequest).await?;
    Ok(PurgeProgress {
        requested_at: last.requested_at,
        remaining,
        unfinished_forks,
        backup_chains,
    })
}

/// Refuses to undo a push that precedes the last purge, even if the objects still exist: the undo
/// would make them reachable again. `subject` names the push.
pub(crate) async fn check_undo(
    admin: &Admin,
    id: RepositoryId,
    base_version: i64,
    subject: &str,
) -> Result<(), AdminError> {
    let last = prunes::last(&admin.db, id).await?;
    let Some(last) = last.filter(|last| base_version < last.version) else { return Ok(()) };
    let age = format_duration(admin.db.now().await?.since(last.requested_at));
    let message =
        format!("cannot undo {subject}: unreachable objects were purged after it, {age} ago");
    Err(AdminError::refused(message).hint("push the refs from a clean clone"))
}
