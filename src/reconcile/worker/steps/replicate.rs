//! The replicate step: creates an additional replica.
//!
//! The replica has a row in state `creating` from the start. It does not serve reads, vote or count
//! until it is complete and its checksum has been recorded at the repository's version. If the
//! attempt fails, the row is deleted. A replica left by an earlier attempt is resynced from the
//! source instead of being copied again, which also checks its objects.
//!
//! An assignment without a source copies nothing. It retains a leaving replica that is needed
//! again.

use super::catch_up::catch_up;
use super::compare::replica_ahead_outcome;
use super::resync::{sync_from_source, transfer_outcome};
use super::{ReplicaContext, StepContext, StepResult, lfs_copies};
use crate::outcome::{StepOutcome, require_written, rpc_error_code};
use crate::snapshot::RepositorySnapshot;
use trued_db::storage::guards::WriteOutcome;
use trued_db::storage::replicas::{
    ReplicaMeasurement, abandon_copy, begin_copy, finish_copy, reinstate,
};
use trued_model::attempt::SMALL_REPOSITORY;
use trued_model::fleet::ReplicaState;
use trued_model::id::FileserverId;
use trued_model::wire::{CopyResponse, ReplicateRequest, RpcErrorCode, calls};
use trued_runtime::shutdown::failpoint;

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    if step.attempt.assignment.source_id.is_none() {
        let (ctx, snapshot) = step.load_replica(RepositorySnapshot::require_retainable).await?;
        return retain_leaving(&ctx, &snapshot).await;
    }
    let (ctx, snapshot) = step.load_replica(RepositorySnapshot::require_accepts_replica).await?;
    create_replica(&ctx, &snapshot, None).await
}

/// Returns a leaving replica to state `live`. It never stopped serving reads or voting, so only the
/// database changes.
async fn retain_leaving(ctx: &ReplicaContext<'_>, snapshot: &RepositorySnapshot) -> StepResult {
    let db = &ctx.worker.database;
    let id = ctx.repository;
    let destination = ctx.destination_id();
    ctx.rules.require_allowed(destination)?;
    for round in 1..=ctx.worker.settings.max_rounds {
        match reinstate(db, id, destination, ctx.epoch()).await? {
            WriteOutcome::Written => {
                let name = snapshot.name(destination);
                let message =
                    format!("kept the leaving replica on {name} because it is needed again");
                return Ok(StepOutcome::succeeded(message));
            }
            WriteOutcome::StaleEpoch => return Err(StepOutcome::superseded()),
            WriteOutcome::RepositoryChanged => {}
        }
        // Either a push is open or the replica no longer qualifies.
        ctx.revalidate().await?;
        ctx.pause_pushes(round).await?;
    }
    let message = "concurrent pushes interrupted every try to keep the replica; the next \
                   evaluation will recheck";
    Ok(StepOutcome::succeeded(message))
}

/// Creates a replica. `leaving` is the replica that stops counting as soon as the new one counts.
pub(super) async fn create_replica(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
    leaving: Option<FileserverId>,
) -> StepResult {
    let destination = ctx.destination_id();
    ctx.rules.require_allowed(destination)?;
    super::lost_record::check_reachable(ctx, snapshot).await?;
    abandon_incomplete(ctx, snapshot).await?;
    let db = &ctx.worker.database;
    let source = ctx.attempt.assignment.source_id;
    require_written(begin_copy(db, ctx.repository, destination, source, ctx.epoch()).await?)?;

    let mut response = transfer(ctx, snapshot).await?;
    response.moved += lfs_copies::fill_destination(ctx, snapshot).await?;
    ctx.wait_for_batch().await;
    let in_sync = publish(ctx, snapshot, Some(&mut response), leaving).await?;
    let mut message = response.message;
    if !in_sync {
        message.push_str("; a push arrived meanwhile, the next evaluation will recheck");
    }
    Ok(transfer_outcome(message, response.moved))
}

/// Deletes the rows of incomplete replicas on other fileservers. Only one attempt runs per
/// repository, so they belong to lost attempts.
pub(super) async fn abandon_incomplete(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<(), StepOutcome> {
    let destination = ctx.destination_id();
    let incomplete =
        snapshot.replicas.iter().filter(|replica| replica.state == ReplicaState::Creating);
    for replica in incomplete.filter(|replica| replica.fileserver_id != destination) {
        let fileserver_id = replica.fileserver_id;
        abandon_copy(&ctx.worker.database, ctx.repository, fileserver_id, ctx.epoch()).await?;
        tracing::info!(
            fileserver.name = snapshot.name(fileserver_id),
            "abandoned the incomplete replica of a lost attempt"
        );
    }
    Ok(())
}

/// Copies the repository from the confirmed source, or reuses a replica on the destination.
async fn transfer(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<CopyResponse, StepOutcome> {
    let snapshot = &ctx.confirm_source(snapshot).await?;
    let request = ReplicateRequest {
        identity: snapshot.identity(),
        bytes_per_second: ctx.attempt.assignment.bytes_per_second,
    };
    let endpoint = &ctx.endpoints.destination;
    // A large copy needs its own connection, because only a disconnect cancels it.
    let is_small = ctx.attempt.assignment.bytes <= SMALL_REPOSITORY;
    let agents = if is_small { ctx.batching_agents() } else { ctx.agents().clone() };
    let copied = agents
        .in_background(ctx.is_background())
        .run(calls::Replicate, endpoint, ctx.transfer_from(ctx.source()?), &request, ctx.control)
        .await;
    match copied {
        Err(error) if rpc_error_code(&error) == Some(RpcErrorCode::Exists) => {
            reuse_existing(ctx, snapshot).await
        }
        other => other.map_err(|error| ctx.transfer_error(error)),
    }
}

/// Reuses a replica that already exists on the destination. Its checksum covers only refs, so a
/// resync checks its objects.
async fn reuse_existing(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<CopyResponse, StepOutcome> {
    require_own_replica(ctx, snapshot).await?;
    let mut response = sync_from_source(ctx, snapshot).await?;
    response.message =
        format!("updated the replica left by an earlier attempt: {}", response.message);
    Ok(response)
}

/// Fails if the replica on the destination belongs to another repository with the same ID.
pub(super) async fn require_own_replica(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<(), StepOutcome> {
    let stored = ctx.stored_repository_name().await?;
    let Some(name) = stored.filter(|name| *name != snapshot.repository.name) else { return Ok(()) };
    Err(StepOutcome::failed(format!(
        "{} has a replica with ID {} that belongs to {name}: nothing was overwritten; an operator \
         must resolve this",
        snapshot.name(ctx.destination_id()),
        ctx.repository
    )))
}

/// Makes the new replica live and returns whether it is in sync. `copied` is the result of this
/// attempt's transfer, if it made one; the replica then catches up first. If pushes invalidate
/// every try, the replica stays in state `creating` and the next attempt continues with it.
pub(super) async fn publish(
    ctx: &ReplicaContext<'_>,
    at_start: &RepositorySnapshot,
    mut copied: Option<&mut CopyResponse>,
    leaving: Option<FileserverId>,
) -> Result<bool, StepOutcome> {
    let db = &ctx.worker.database;
    let destination = ctx.destination_id();
    let mut since = at_start.repository.version;
    for round in 1..=ctx.worker.settings.max_rounds {
        let snapshot = match copied.as_deref_mut() {
            Some(copied) => catch_up(ctx, copied, &mut since, round).await?,
            None => ctx.current_snapshot().await?,
        };
        let bytes = copied.as_ref().map_or(snapshot.repository.bytes, |copied| copied.bytes);
        let response = ctx.checksum(&ctx.endpoints.destination, snapshot.fence).await;
        let response = response.map_err(|error| StepOutcome::from_rpc_error(error, None))?;
        if response.journal_version > snapshot.repository.version {
            let outcome =
                replica_ahead_outcome(ctx, &snapshot, destination, response.journal_version).await;
            return Err(outcome);
        }

        let measurement = ReplicaMeasurement {
            fileserver_id: destination,
            checksum: Some(response.checksum),
            bytes: Some(bytes),
            pack_stats: copied.as_deref().map(|copied| copied.pack_stats),
            verified_generation: Some(0),
        };
        let version = snapshot.repository.version;
        ctx.wait_for_batch().await;
        let recorded =
            finish_copy(db, ctx.repository, version, ctx.epoch(), &measurement, leaving).await?;
        match recorded {
            WriteOutcome::Written => {
                failpoint("copy.recorded");
                return Ok(Some(response.checksum) == snapshot.repository.checksum);
            }
            WriteOutcome::StaleEpoch => return Err(StepOutcome::superseded()),
            WriteOutcome::RepositoryChanged => ctx.pause_pushes(round).await?,
        }
    }

    if leaving.is_some() {
        // A move is optional, so abandon this replica and let another repository move.
        return Err(StepOutcome::failed(
            "concurrent pushes interrupted every try to publish the replica",
        ));
    }
    Ok(false)
}
