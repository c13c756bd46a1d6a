//! The move-removed step: moves a replica of a removed repository, so that its fileserver can be
//! retired while an undelete stays possible.
//!
//! An assignment with a source makes a copy that replaces the finding's replica. An assignment
//! without one quarantines that replica. A removed repository takes no pushes, so there is nothing
//! to catch up with. An undelete may happen at any time, and makes the next write stale.

use super::redundancy::{confirm_replicas, is_trusted};
use super::remove::quarantine;
use super::resync::transfer_outcome;
use super::resync_request::{ResyncMode, build_request};
use super::{ReplicaContext, StepContext, StepResult, lfs_copies};
use crate::Worker;
use crate::outcome::{StepOutcome, rpc_error_code};
use crate::snapshot::{RepositorySnapshot, StepEndpoints};
use trued_db::serving::pushes;
use trued_db::storage::guards::WriteOutcome;
use trued_db::storage::removed_replicas::{self, RemovedReplica};
use trued_db::storage::{inventory, prunes, repositories};
use trued_model::attempt::Attempt;
use trued_model::fleet::Intent;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::{CopyResponse, ReplicateRequest, RpcErrorCode, calls};

const NOT_REMOVED: &str = "the repository was undeleted or purged";

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let StepContext { worker, attempt, .. } = step;
    let assignment = &attempt.assignment;
    let (Some(repository), Some(destination_id), Some(from)) =
        (assignment.repository_id, assignment.destination_id, attempt.subject.fileserver())
    else {
        return Err(StepOutcome::Stale("the assignment has no replica".into()));
    };
    let snapshot = load_removed(worker, repository, attempt).await?;
    if pushes::blockers(&worker.database, repository).await?.open_push.is_some() {
        // Its recovery needs the replicas that voted on it, and runs only on a live repository.
        return Err(StepOutcome::Unavailable(format!(
            "the repository was removed during a push; run `trued repo undelete {repository}`, and \
             remove it again once the push is recovered"
        )));
    }

    let endpoint = |id| snapshot.reachable_endpoint(id);
    let endpoints = StepEndpoints {
        destination_id,
        destination: endpoint(destination_id)?,
        source: assignment.source_id.map(endpoint).transpose()?,
    };
    let ctx = step.with_endpoints(repository, endpoints);
    match assignment.source_id {
        Some(source) => copy(&ctx, &snapshot, source, from).await,
        None => release(&ctx, &snapshot).await,
    }
}

/// Loads the snapshot under the repository's last name, which agents store next to each replica.
async fn load_removed(
    worker: &Worker,
    id: RepositoryId,
    attempt: &Attempt,
) -> Result<RepositorySnapshot, StepOutcome> {
    let db = &worker.database;
    let removed = repositories::removed_page(db, RepositoryId(id.0 - 1), 1).await?;
    let removed = removed.into_iter().find(|repository| repository.id == id);
    match removed.zip(RepositorySnapshot::load(db, id, attempt).await?) {
        Some((repository, snapshot)) => Ok(RepositorySnapshot { repository, ..snapshot }),
        None => Err(StepOutcome::Stale(NOT_REMOVED.into())),
    }
}

/// Creates the replica that replaces the one on `from`.
async fn copy(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
    source: FileserverId,
    from: FileserverId,
) -> StepResult {
    let db = &ctx.worker.database;
    let destination = ctx.destination_id();
    ctx.rules.require_allowed(destination)?;
    let is_in_sync = |id| snapshot.replica(id).is_some_and(|replica| replica.in_sync);
    let serves =
        snapshot.fileservers.get(&destination).map(|row| row.intent) == Some(Intent::Serve);
    if !is_in_sync(source) || is_in_sync(destination) || !serves {
        return Err(StepOutcome::Stale("the replicas or fileservers have changed".into()));
    }
    super::lost_record::check_reachable(ctx, snapshot).await?;
    if !ctx.check_source(snapshot).await? {
        return Err(StepOutcome::Stale(NOT_REMOVED.into()));
    }

    prunes::inherit(db, ctx.repository, Some(source), destination).await?;
    require_written(removed_replicas::invalidate(db, destination_replica(ctx)).await?)?;
    let mut response = transfer(ctx, snapshot).await?;
    response.moved += lfs_copies::fill_destination(ctx, snapshot).await?;
    if Some(response.checksum) != snapshot.repository.checksum {
        return Err(StepOutcome::failed("the copy does not have the authoritative checksum"));
    }
    let copy = destination_replica(ctx);
    let base = response.pack_stats.base;
    let recorded = removed_replicas::finish_copy(db, copy, response.bytes, base, from).await?;
    require_written(recorded)?;
    Ok(transfer_outcome(response.message, response.moved))
}

/// Copies the repository. Rebuilds a replica that is already there, which is out of date or was
/// left by an earlier attempt.
async fn transfer(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<CopyResponse, StepOutcome> {
    let agents = ctx.agents();
    let destination = &ctx.endpoints.destination;
    let source = ctx.source()?;
    let request = ReplicateRequest {
        identity: snapshot.identity(),
        bytes_per_second: ctx.attempt.assignment.bytes_per_second,
    };
    let copied = agents
        .in_background(ctx.is_background())
        .run(calls::Replicate, destination, ctx.transfer_from(source), &request, ctx.control)
        .await;
    let copied = match copied {
        Err(error) if rpc_error_code(&error) == Some(RpcErrorCode::Exists) => {
            super::replicate::require_own_replica(ctx, snapshot).await?;
            let request = build_request(ctx, snapshot, ResyncMode::Rebuild);
            agents
                .in_background(ctx.is_background())
                .run(calls::Resync, destination, ctx.transfer_from(source), &request, ctx.control)
                .await
        }
        other => other,
    };
    copied.map_err(|error| ctx.transfer_error(error))
}

/// Quarantines the finding's replica once the agents have confirmed the others.
async fn release(ctx: &ReplicaContext<'_>, snapshot: &RepositorySnapshot) -> StepResult {
    let db = &ctx.worker.database;
    let from = ctx.destination_id();
    let replica = snapshot.replica(from);
    let replica =
        replica.ok_or_else(|| StepOutcome::Stale("the replica no longer exists".into()))?;

    let others: Vec<_> = snapshot
        .replicas
        .iter()
        .filter(|other| other.fileserver_id != from && other.in_sync)
        .filter_map(|other| {
            let id = other.fileserver_id;
            Some((id, snapshot.reachable_endpoint(id).ok()?))
        })
        .collect();
    let mut unconfirmed: Vec<_> = others.iter().map(|(id, _)| *id).collect();
    let confirmed = confirm_replicas(ctx, snapshot, others).await?;
    // No inventory comparison watches a removed repository. The planner counts only verified
    // replicas, so the next attempt makes a copy if this one turns out to be needed.
    unconfirmed
        .retain(|id| !confirmed.contains(id) && snapshot.replica(*id).is_some_and(is_trusted));
    for id in &unconfirmed {
        inventory::mark_unverified(db, ctx.repository, *id).await?;
    }
    if confirmed.is_empty() || (replica.in_sync && !unconfirmed.is_empty()) {
        return Err(StepOutcome::Unavailable("cannot confirm the other replicas".into()));
    }

    lfs_copies::hand_over(ctx, snapshot, confirmed.clone(), confirmed.len()).await?;

    // Without this record on any disk, a rebuild of the database would revive the repository.
    let unmarked = removed_replicas::without_record(db, ctx.repository).await?;
    if confirmed.iter().all(|id| unmarked.contains(id)) {
        return Err(StepOutcome::Unavailable("no other replica records the removal yet".into()));
    }
    require_written(removed_replicas::invalidate(db, destination_replica(ctx)).await?)?;
    quarantine(ctx, snapshot).await
}

fn destination_replica(ctx: &ReplicaContext<'_>) -> RemovedReplica {
    RemovedReplica {
        repository: ctx.repository,
        fileserver: ctx.destination_id(),
        epoch: ctx.epoch(),
    }
}

fn require_written(outcome: WriteOutcome) -> Result<(), StepOutcome> {
    match outcome {
        WriteOutcome::RepositoryChanged => Err(StepOutcome::Stale(NOT_REMOVED.into())),
        other => crate::outcome::require_written(other),
    }
}
