//! The purge step: permanently deletes a replica.
//!
//! Deletion is irreversible, so the replicas that make this one redundant are checked first. The
//! database authorizes the purge under the repository's lock and the attempt's epoch, the agent
//! deletes the files, and the result is recorded. The step is idempotent. It needs only a
//! tombstone, not a repository row.
//!
//! The agent deletes its LFS objects with its last replica. Those in an external store are deleted
//! once no replica can restore the removed repository. That happens before the result is recorded,
//! so an interrupted deletion is repeated.

use super::progress::report_phase;
use super::redundancy::{
    confirm_allowed_replicas, confirm_other_replicas, confirm_replicas, readable_replicas,
};
use super::{ReplicaContext, StepContext, StepResult, lfs_copies};
use crate::outcome::StepOutcome;
use crate::snapshot::{StepEndpoints, reachable_endpoint};
use std::time::{Duration, Instant};
use trued_db::storage::guards::WriteOutcome;
use trued_db::storage::lfs::choice;
use trued_db::storage::purges::{self, PendingPurge, PurgeDecision};
use trued_db::storage::scrubs;
use trued_db::topology::fileservers;
use trued_model::id::FileserverId;
use trued_model::lfs::StoreChoice;
use trued_model::step::Step;
use trued_model::units::format_rounded_size;
use trued_model::wire::{PurgeRequest, PurgeTarget, calls};

/// Interval between progress updates while LFS objects are deleted.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let StepContext { worker, attempt, control, .. } = step;
    let assignment = &attempt.assignment;
    let (Some(repository), Some(fileserver_id)) =
        (assignment.repository_id, assignment.destination_id)
    else {
        return Err(StepOutcome::Stale("the assignment has no replica".into()));
    };
    let endpoint = reachable_endpoint(
        fileservers::by_ids(&worker.database, &[fileserver_id]).await?.first(),
        fileserver_id,
    )?;
    let endpoints = StepEndpoints {
        destination_id: fileserver_id,
        destination: endpoint.clone(),
        source: None,
    };
    let ctx = step.with_endpoints(repository, endpoints);

    let Evidence { confirmed, stored_name, keeps_lfs_objects } = check_redundancy(&ctx).await?;
    let epoch = attempt.epoch;
    let path = assignment.path.as_deref();
    let name = stored_name.as_deref();
    let purge = PendingPurge { repository, fileserver: fileserver_id, epoch, path, name };
    let version = match purges::begin(&worker.database, purge, &confirmed).await? {
        PurgeDecision::Allowed(version) => version,
        PurgeDecision::NotFound => {
            return Err(StepOutcome::Stale("nothing is left to purge".into()));
        }
        PurgeDecision::Denied(reason) => return Err(StepOutcome::Stale(reason)),
        // The goal cannot detect this case and keeps reporting the replica, so fail to make
        // attempts back off.
        PurgeDecision::NeedsOperator(reason) => return Err(StepOutcome::failed(reason)),
        PurgeDecision::StaleEpoch => return Err(StepOutcome::superseded()),
    };

    // A checksum covers only refs. What a rule forbids or what holds a secret must go regardless.
    let is_optional = assignment.step == Step::Purge && ctx.rules.allow(fileserver_id);
    if is_optional
        && !confirmed.is_empty()
        && !scrubs::require_evidence(&worker.database, purge, &confirmed).await?
    {
        let reason = "the copy is kept until another replica passes the scrub that was requested";
        return Err(StepOutcome::Unavailable(reason.into()));
    }

    // The purge is authorized, so pushes need not wait for the deletion.
    ctx.resume_pushes().await;
    let target = match &assignment.path {
        Some(path) => PurgeTarget::Quarantined { path: path.clone() },
        None => PurgeTarget::Active { reason: format!("purged for goal {}", attempt.goal) },
    };
    let request = PurgeRequest { target, version, keeps_lfs_objects };
    let response = worker.agents.run(calls::Purge, &endpoint, ctx.scope(), &request, control).await;
    let response = response.map_err(|error| StepOutcome::from_rpc_error(error, None))?;
    if path.is_none() {
        delete_lfs_objects(&ctx).await?;
    }

    if !matches!(purges::finish(&worker.database, purge).await?, WriteOutcome::Written) {
        return Err(StepOutcome::superseded());
    }
    let message = if response.existed {
        format!("deleted, {} freed", format_rounded_size(response.bytes))
    } else {
        "already deleted".to_owned()
    };
    Ok(StepOutcome::succeeded(message))
}

/// Deletes the repository's LFS objects if it is removed and has no in-sync replica, which an
/// undelete requires. Also deletes those of a tombstone, which an abandoned fork may have left.
/// A fork that may have been acknowledged has no tombstone.
async fn delete_lfs_objects(ctx: &ReplicaContext<'_>) -> Result<(), StepOutcome> {
    let Some(store) = &ctx.worker.stores.lfs else { return Ok(()) };
    // `lfs.url` may name a store that the fleet has left, and that no longer exists.
    if matches!(choice::read(&ctx.worker.database).await?, StoreChoice::Fileservers { .. }) {
        return Ok(());
    }
    let is_final = ctx.load_snapshot().await?.is_none_or(|snapshot| {
        snapshot.repository.removed_at.is_some()
            && !snapshot.replicas.iter().any(|replica| replica.in_sync)
    });
    if !is_final {
        return Ok(());
    }
    let started = Instant::now();
    let mut deletion = Box::pin(store.delete_repository(ctx.repository));
    loop {
        // Each request to the store has its own timeout.
        if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut deletion).await {
            let failed = |error| StepOutcome::failed(format!("cannot delete LFS objects: {error}"));
            return result.map(drop).map_err(failed);
        }
        let phase = format!("deleting LFS objects for {} s", started.elapsed().as_secs());
        report_phase(&ctx.control.progress, phase);
    }
}

/// What the database needs to know from the agents to authorize a purge.
#[derive(Default)]
struct Evidence {
    /// The replicas that make this one redundant.
    confirmed: Vec<FileserverId>,
    /// The repository name stored next to the replica, unless it is quarantined.
    stored_name: Option<String>,
    /// Whether the LFS objects on the fileserver belong to a replica that stays.
    keeps_lfs_objects: bool,
}

async fn check_redundancy(ctx: &ReplicaContext<'_>) -> Result<Evidence, StepOutcome> {
    let is_quarantined = ctx.attempt.assignment.path.is_some();
    let snapshot = ctx.load_snapshot().await?;
    let mut confirmed = match &snapshot {
        Some(snapshot) if is_quarantined && !ctx.rules.allow(ctx.destination_id()) => {
            let allowed = confirm_allowed_replicas(ctx, snapshot).await?;
            let required = snapshot.repository.replication_factor;
            if allowed.len() < usize::try_from(required).unwrap_or(usize::MAX) {
                return Err(StepOutcome::Unavailable(format!(
                    "the copy may still be needed: {} of {required} required replicas are healthy \
                     and allowed by the strict rules",
                    allowed.len()
                )));
            }
            allowed
        }
        Some(snapshot) if snapshot.repository.removed_at.is_some() => {
            return Ok(Evidence::default());
        }
        Some(snapshot) if is_quarantined => {
            confirm_replicas(ctx, snapshot, readable_replicas(snapshot)).await?
        }
        Some(snapshot) => confirm_other_replicas(ctx, snapshot, ctx.destination_id()).await?,
        None => Vec::new(),
    };
    let stored_name = if is_quarantined { None } else { ctx.stored_repository_name().await? };
    let live = snapshot.filter(|snapshot| snapshot.repository.removed_at.is_none());
    let keeps_lfs_objects =
        live.as_ref().is_some_and(|live| live.replica(ctx.destination_id()).is_some());
    if let Some(live) = live.filter(|_| !keeps_lfs_objects) {
        let factor = live.repository.replication_factor as usize;
        confirmed = lfs_copies::hand_over(ctx, &live, confirmed, factor).await?;
    }
    Ok(Evidence { confirmed, stored_name, keeps_lfs_objects })
}
