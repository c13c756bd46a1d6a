//! The remove step: quarantines a replica that is provably redundant.
//!
//! The worker requests fenced checksums at one version from the other replicas that count towards
//! the replication factor. It records the intent only if those with the authoritative checksum meet
//! that factor. Only then does the agent quarantine the replica. This step never deletes data. It
//! first gives the other replicas any LFS object that they lack.
//!
//! Any later attempt can finish an interrupted removal: after a crash the replica may already be
//! quarantined, and quarantining is idempotent. The other replicas are checked again first. If the
//! replica is now needed and still in place, it is kept.

use super::compare::replica_ahead_outcome;
use super::redundancy::confirm_other_replicas;
use super::{ReplicaContext, StepContext, StepResult, is_corrupt_or_missing, lfs_copies};
use crate::outcome::StepOutcome;
use crate::snapshot::RepositorySnapshot;
use trued_db::route_leases;
use trued_db::storage::guards::WriteOutcome;
use trued_db::storage::removals::{self, QuarantineRecord, RemovalDecision};
use trued_model::fleet::ReplicaState;
use trued_model::id::FileserverId;
use trued_model::units::format_rounded_size;
use trued_model::wire::{ChecksumResponse, QuarantineRequest, calls};
use trued_rpc::CallError;
use trued_runtime::shutdown::failpoint;

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let (ctx, snapshot) = step.load_replica(RepositorySnapshot::require_removable).await?;
    let fileserver_id = ctx.destination_id();
    if snapshot
        .replica(fileserver_id)
        .is_some_and(|replica| replica.state == ReplicaState::Removing)
    {
        return finish(&ctx, &snapshot).await;
    }
    let snapshot = begin(&ctx, snapshot).await?;
    failpoint("removal.marked");
    quarantine(&ctx, &snapshot).await
}

/// Records the intent to remove, at the version of the returned snapshot.
async fn begin(
    ctx: &ReplicaContext<'_>,
    mut snapshot: RepositorySnapshot,
) -> Result<RepositorySnapshot, StepOutcome> {
    let fileserver_id = ctx.destination_id();
    let mut with_lfs = None;
    for round in 1..=ctx.worker.settings.max_rounds {
        check_target(ctx, &snapshot, fileserver_id).await?;
        let mut confirmed = confirm_other_replicas(ctx, &snapshot, fileserver_id).await?;
        let factor = snapshot.repository.replication_factor as usize;
        if with_lfs.is_none() && ctx.has_lfs_copies(&snapshot) && confirmed.len() >= factor {
            with_lfs = Some(lfs_copies::hand_over(ctx, &snapshot, confirmed, factor).await?);
            // That may have taken hours, and a busy repository must not have to repeat it.
            ctx.pause_pushes(round).await?;
            snapshot = ctx.revalidate().await?;
            confirmed = confirm_other_replicas(ctx, &snapshot, fileserver_id).await?;
        }
        if let Some(with_lfs) = &with_lfs {
            confirmed.retain(|id| with_lfs.contains(id));
        }
        failpoint("removal.confirmed");
        let db = &ctx.worker.database;
        let version = snapshot.repository.version;
        match removals::begin(db, ctx.repository, fileserver_id, version, ctx.epoch(), &confirmed)
            .await?
        {
            RemovalDecision::Marked => return Ok(snapshot),
            RemovalDecision::StaleEpoch => return Err(StepOutcome::superseded()),
            RemovalDecision::NotFound => {
                return Err(StepOutcome::Stale("the replica no longer exists".into()));
            }
            RemovalDecision::StillNeeded { others, replication_factor } => {
                return Err(StepOutcome::Stale(format!(
                    "the replica is needed: {others} others are confirmed healthy, \
                     {replication_factor} are required"
                )));
            }
            RemovalDecision::RepositoryChanged => ctx.pause_pushes(round).await?,
        }
        snapshot = ctx.revalidate().await?;
    }
    // The next evaluation counts this as an ineffective attempt, which eventually alerts an
    // operator.
    let message =
        "nothing was removed: concurrent pushes interrupted every comparison of the other replicas";
    Err(StepOutcome::succeeded(message))
}

/// Blocks the removal if the replica's agent is unreachable or the replica is ahead of the
/// database.
async fn check_target(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
    fileserver_id: FileserverId,
) -> Result<(), StepOutcome> {
    match ctx.checksum(&ctx.endpoints.destination, snapshot.fence).await {
        Ok(checksum) if checksum.journal_version > snapshot.repository.version => {
            Err(replica_ahead_outcome(ctx, snapshot, fileserver_id, checksum.journal_version).await)
        }
        Ok(_) => Ok(()),
        // A corrupt or missing replica may still be removed.
        Err(CallError::Rejected(rejection)) if is_corrupt_or_missing(rejection.code) => Ok(()),
        Err(error) => Err(StepOutcome::from_rpc_error(error, None)),
    }
}

/// Finishes an interrupted removal whose replica is already in state `removing`.
pub(super) async fn finish(ctx: &ReplicaContext<'_>, snapshot: &RepositorySnapshot) -> StepResult {
    let fileserver_id = ctx.destination_id();
    let factor = snapshot.repository.replication_factor as usize;
    let mut confirmed = confirm_other_replicas(ctx, snapshot, fileserver_id).await?;
    if confirmed.len() >= factor {
        confirmed = lfs_copies::hand_over(ctx, snapshot, confirmed, factor).await?;
    }
    let healthy = confirmed.len();
    if healthy >= factor {
        return quarantine(ctx, snapshot).await;
    }

    let checksum = match fenced_checksum(ctx, snapshot).await {
        Ok(response) => response.checksum,
        // The replica was quarantined before the previous worker died, or is unusable.
        Err(CallError::Rejected(rejection)) if is_corrupt_or_missing(rejection.code) => {
            return quarantine(ctx, snapshot).await;
        }
        Err(error) => return Err(StepOutcome::from_rpc_error(error, None)),
    };
    let db = &ctx.worker.database;
    let version = snapshot.repository.version;
    let epoch = ctx.epoch();
    match removals::cancel(db, ctx.repository, fileserver_id, version, epoch, &checksum).await? {
        WriteOutcome::Written => {
            let message = format!(
                "kept: only {healthy} other replicas are healthy, {} are required",
                snapshot.repository.replication_factor
            );
            Ok(StepOutcome::succeeded(message))
        }
        WriteOutcome::RepositoryChanged => Err(StepOutcome::ConcurrentPush),
        WriteOutcome::StaleEpoch => Err(StepOutcome::superseded()),
    }
}

/// Returns the checksum of a replica that may be kept. Sends this attempt's epoch to the agent
/// first. Otherwise a paused previous worker could resume and quarantine the replica after it
/// counts again.
async fn fenced_checksum(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<ChecksumResponse, CallError> {
    let destination = &ctx.endpoints.destination;
    ctx.agents().send(calls::PutIdentity, destination, ctx.scope(), &snapshot.identity()).await?;
    ctx.checksum(destination, snapshot.fence).await
}

/// Quarantines a replica in state `removing` and records the result. Idempotent.
pub(super) async fn quarantine(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> StepResult {
    ctx.resume_pushes().await;
    // A route in the routing map may list no other replica.
    route_leases::wait_for_outdated_batched(&ctx.worker.database, ctx.repository).await;

    let fileserver_id = ctx.destination_id();
    let reason = format!("{}: enough other replicas were healthy", ctx.attempt.repair);
    let request =
        QuarantineRequest { reason: reason.clone(), version: Some(snapshot.repository.version) };
    let destination = &ctx.endpoints.destination;
    let agents = ctx.batching_agents();
    let response = agents.call(calls::Quarantine, destination, ctx.scope(), &request).await;
    let response = response.map_err(|error| StepOutcome::from_rpc_error(error, None))?;
    failpoint("removal.renamed");
    ctx.wait_for_batch().await;

    let quarantined =
        response.path.map(|path| QuarantineRecord { path, bytes: response.bytes, reason });
    let db = &ctx.worker.database;
    let epoch = ctx.epoch();
    match removals::finish(db, ctx.repository, fileserver_id, epoch, quarantined.as_ref()).await? {
        WriteOutcome::Written => {}
        WriteOutcome::RepositoryChanged => {
            return Err(StepOutcome::Stale("the replica's row is already deleted".into()));
        }
        WriteOutcome::StaleEpoch => return Err(StepOutcome::superseded()),
    }

    let message = match &quarantined {
        Some(quarantined) => format!(
            "quarantined in {} ({})",
            quarantined.path,
            format_rounded_size(quarantined.bytes)
        ),
        None => "nothing was left to quarantine".to_owned(),
    };
    Ok(StepOutcome::succeeded(message))
}
