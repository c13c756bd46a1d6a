//! Operations that request a purge of unreachable objects or LFS objects, and report its progress.

use crate::change::{Change, changed, unchanged};
use crate::content::{forks, lfs};
use crate::error::AdminError;
use crate::gate;
use crate::liveness::HEARTBEAT_TIMEOUT;
use crate::loaded_goals::goals_with_step;
use crate::lookup::find_repository;
use crate::state::Admin;
use crate::validate::reason;
use std::collections::BTreeSet;
use trued_api_types::{
    ChangeResponse, PendingFileserver, PendingWorker, PurgeLfsRequest, PurgeLfsResponse,
    PurgeProgress, PurgeUnreachableRequest, UnpurgedFork,
};
use trued_db::reconcile::recovery_hold;
use trued_db::report::rows::PendingPruneState;
use trued_db::storage::prunes::{self, Before, OlderBackups, PendingPrune, workers};
use trued_db::storage::{backups, quarantine, repositories};
use trued_model::goal::GoalEvent;
use trued_model::humanize::{format_count, format_duration};
use trued_model::id::RepositoryId;
use trued_model::lfs::LfsState;
use trued_model::operator::Operator;
use trued_model::step::Step;
use trued_model::write_gate::Purge;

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
    let permit = gate::permit(admin, &operator, Purge, id).await?;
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
    let older = if request.backups { OlderBackups::Delete } else { OlderBackups::Keep };
    let chains = prunes::earlier_chains(&admin.db, id, Before::NextRequest).await?.len();
    if older == OlderBackups::Delete {
        check_backups_can_be_deleted(admin, name, chains).await?;
    }

    let forks = forks::notice(admin, id).await?;
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = async {
        let replicas = repositories::replicas_of(&admin.db, &[id]).await?.len();
        let quarantined = quarantine::for_repositories(&admin.db, &[id]).await?.len();
        let fate = match older {
            OlderBackups::Keep => "would stay",
            OlderBackups::Delete => "would be deleted once a new one is verified",
        };
        let message = format!(
            "every object that no ref of {name} reaches would be permanently deleted from {}, \
             along with {}, any orphaned ones and the workers' copies; earlier force-pushes and \
             deletions could no longer be undone. {} {fate}. LFS objects and a mirror's upstream \
             would not change{forks}",
            format_count(replicas, "replica"),
            format_count(quarantined, "quarantined replica"),
            format_count(chains, "existing backup chain"),
        );
        Ok(unchanged(message))
    };
    let write = async {
        change.requester().purge_unreachable(&repository, permit, older, &goals).await?;
        admin.trigger.raise(GoalEvent::Requested);
        let message = format!("purge of the unreachable objects of {name} requested{forks}");
        Ok(changed(message))
    };
    change.preview_or_apply(preview, write).await
}

/// Refuses a request whose deletion of backups nothing would carry out.
async fn check_backups_can_be_deleted(
    admin: &Admin,
    name: &str,
    chains: usize,
) -> Result<(), AdminError> {
    let refused =
        |why: &str| AdminError::refused(format!("cannot delete the backups of {name}: {why}"));
    if chains == 0 {
        Ok(())
    } else if backups::store_url(&admin.db).await?.is_none() {
        Err(refused("backups are disabled").hint("set backup.url to the store that has them"))
    } else if goals_with_step(admin, Step::ExpireBackups).is_empty() {
        Err(refused("no goal deletes backups")
            .hint("install a goal whose repair has the step `expire-backups`"))
    } else {
        Ok(())
    }
}

/// Returns the progress of the latest purge.
pub async fn progress(admin: &Admin, name: String) -> Result<PurgeProgress, AdminError> {
    let id = find_repository(admin, &name).await?.id;
    let Some(last) = prunes::last(&admin.db, id).await? else {
        return Err(AdminError::not_found(format!("no purge was requested for {name}")));
    };
    let unfinished_forks =
        prunes::unfinished_forks(&admin.db, id).await?.into_iter().map(|fork| fork.0).collect();
    let remaining: Vec<_> = prunes::pending(&admin.db, id)
        .await?
        .into_iter()
        .map(|PendingPrune { fileserver, state, has_copy, error }| PendingFileserver {
            fileserver,
            state,
            has_copy,
            error,
        })
        .collect();
    let backups = prunes::backup_progress(&admin.db, id).await?;
    let backup_chains = prunes::earlier_chains(&admin.db, id, Before::LastRequest).await?;
    let backup_error = prunes::last_error(&admin.db, id, Step::ExpireBackups, last.requested_at)
        .await?
        .filter(|_| !backup_chains.is_empty());
    let forks = repositories::descendants(&admin.db, id, forks::MAX_COUNTED)
        .await?
        .into_iter()
        .map(|fork| UnpurgedFork { id: fork.id.0, name: fork.name, removed: fork.is_removed })
        .collect();
    let hold = recovery_hold::current(&admin.db).await?.filter(|_| !remaining.is_empty());
    Ok(PurgeProgress {
        requested_at: last.requested_at,
        remaining,
        unfinished_forks,
        backup_chains,
        backup_error,
        deletes_backups: backups.deletes_chains,
        awaits_backup: backups.awaits_chain,
        workers: pending_workers(admin, id).await?,
        forks,
        breaker: hold.map(|hold| hold.breaker().to_owned()),
    })
}

/// A large fleet always has a worker that is down, so one counts only if it may have
/// a copy. It looks for leftovers when it returns in any case.
async fn pending_workers(
    admin: &Admin,
    id: RepositoryId,
) -> Result<Vec<PendingWorker>, AdminError> {
    let now = admin.db.now().await?;
    let pending = workers::pending(&admin.db, id).await?.into_iter().filter_map(|pending| {
        let is_up = now.since(pending.seen_at?) <= HEARTBEAT_TIMEOUT;
        let state = if is_up { PendingPruneState::Queued } else { PendingPruneState::Unavailable };
        (is_up || pending.may_have_copy).then_some(PendingWorker { worker: pending.worker, state })
    });
    Ok(pending.collect())
}

/// Runs [`lfs::purge`], and reports the objects whose deletion no worker has confirmed yet. Only
/// workers reach the backup store.
pub async fn purge_lfs(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: PurgeLfsRequest,
) -> Result<PurgeLfsResponse, AdminError> {
    let db = &admin.db;
    let mut remaining: BTreeSet<_> = request.oids.iter().cloned().collect();
    let ChangeResponse { message, changed } =
        Box::pin(lfs::purge(admin, operator, name.clone(), request)).await?;
    let id = find_repository(admin, &name).await?.id;
    if changed {
        prunes::retry(db, id, &goals_with_step(admin, Step::ReconcileLfs)).await?;
        admin.trigger.raise(GoalEvent::LfsChanged);
    }

    let oids = remaining.iter().cloned().collect();
    let mut purged_at = None;
    for record in trued_db::storage::lfs::find(db, id, oids).await? {
        if record.state == LfsState::Purged {
            remaining.remove(&record.oid);
        } else if record.state == LfsState::Purging {
            purged_at = purged_at.max(Some(record.checked_at));
        }
    }
    let error = match purged_at {
        Some(since) => prunes::last_error(db, id, Step::ReconcileLfs, since).await?,
        None => None,
    };
    Ok(PurgeLfsResponse { message, changed, remaining: remaining.into_iter().collect(), error })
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
