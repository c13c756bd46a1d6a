//! The resync step: updates an existing replica to the authoritative refs, including their objects.
//!
//! A replica that cannot be updated in place is quarantined and rebuilt from a verified source.

use super::compare::compare_all;
use super::resync_request::{ResyncMode, build_request, last_in_sync};
use super::verify::record_object_check;
use super::{ReplicaContext, StepContext, StepResult, lfs_copies};
use crate::outcome::{StepOutcome, require_written, rpc_error_code};
use crate::snapshot::RepositorySnapshot;
use trued_db::rebuild::overruled;
use trued_db::storage::{maintenance, prunes};
use trued_model::ByteSize;
use trued_model::units::format_rounded_size;
use trued_model::wire::{
    ChecksumRequest, CopyResponse, QuarantineRequest, ResyncRequest, RpcErrorCode, ScrubRequest,
    calls,
};
use trued_rpc::CallError;

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let (ctx, snapshot) = step.load_replica(RepositorySnapshot::require_replica).await?;
    let mut response = sync_from_source(&ctx, &snapshot).await?;
    // This precedes the record of the replica, after which no step might come.
    lfs_copies::request_comparison(&ctx, &snapshot).await?;
    if response.rebuilt {
        lfs_copies::record_gaps(&ctx, &snapshot).await?;
    }
    let in_sync = compare_all(&ctx, &mut response, snapshot.repository.version).await?;
    let mut message = response.message;
    if !in_sync {
        message.push_str(
            "; the replica does not have the authoritative checksum yet, the next evaluation will \
             recheck",
        );
    }
    Ok(transfer_outcome(message, response.moved))
}

/// Updates the destination from the source. Rebuilds it if it is known to be corrupt, or if the
/// update fails again after the source has passed verification. The agent never rebuilds a replica
/// that is ahead of the database.
pub(super) async fn sync_from_source(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<CopyResponse, StepOutcome> {
    let snapshot = ctx.confirm_source(snapshot).await?;
    quarantine_if_overruled(ctx, &snapshot).await?;
    let is_corrupt =
        snapshot.replica(ctx.destination_id()).is_some_and(|replica| replica.corruption.is_some());
    if !is_corrupt && let Some(response) = try_in_place(ctx, &snapshot, ResyncMode::Stale).await? {
        return Ok(response);
    }

    // Either replica may be at fault, so verify the source before the destination is replaced.
    let snapshot = verify_source(ctx, &snapshot, VerifyDepth::Quick).await?;
    if !is_corrupt && let Some(response) = try_in_place(ctx, &snapshot, ResyncMode::InPlace).await?
    {
        return Ok(response);
    }
    rebuild(ctx, &snapshot).await
}

/// Moves a replica aside whose version a write quorum has contradicted. It may be the only one with
/// a push, so it is not updated in place.
async fn quarantine_if_overruled(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<(), StepOutcome> {
    let db = &ctx.worker.database;
    let fileserver = ctx.destination_id();
    let Some((_, claimed)) = overruled::on(db, fileserver, &[ctx.repository]).await?.pop() else {
        return Ok(());
    };
    let request = QuarantineRequest {
        reason: format!("a write quorum contradicts its version {claimed}"),
        version: Some(claimed.max(snapshot.repository.version)),
    };
    let destination = &ctx.endpoints.destination;
    let response = ctx.agents().call(calls::Quarantine, destination, ctx.scope(), &request).await;
    response.map_err(|error| StepOutcome::from_rpc_error(error, None))?;
    Ok(overruled::clear(db, ctx.repository, fileserver).await?)
}

/// Returns `None` if the resync failed in a way that a fault in either replica could explain.
async fn try_in_place(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
    mode: ResyncMode,
) -> Result<Option<CopyResponse>, StepOutcome> {
    use RpcErrorCode::{Corrupt, Failed, NotFound, SourceFailed};
    // Only a replica that has merely missed pushes is known to have the objects of earlier ones.
    let replica = snapshot.replica(ctx.destination_id());
    let stale = replica.filter(|replica| last_in_sync(replica).is_some());
    let since = stale.and_then(|replica| replica.version).unwrap_or(0);
    let keep = prunes::replaced_tips(&ctx.worker.database, ctx.repository, since).await?;
    match send_resync(ctx, &ResyncRequest { keep, ..build_request(ctx, snapshot, mode) }).await {
        Ok(response) => Ok(Some(response)),
        Err(error)
            if matches!(
                rpc_error_code(&error),
                Some(Corrupt | NotFound | SourceFailed | Failed)
            ) =>
        {
            tracing::warn!(%error, "resync in place failed");
            Ok(None)
        }
        Err(error) => Err(diagnose(ctx, snapshot, error).await),
    }
}

/// Replaces the destination with a full copy of the source. The agent quarantines the old replica.
async fn rebuild(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<CopyResponse, StepOutcome> {
    let request = build_request(ctx, snapshot, ResyncMode::Rebuild);
    let response = match send_resync(ctx, &request).await {
        Ok(response) => response,
        Err(error) => return Err(diagnose(ctx, snapshot, error).await),
    };

    let db = &ctx.worker.database;
    let recorded =
        maintenance::record_rebuild(db, ctx.repository, ctx.destination_id(), ctx.epoch()).await?;
    require_written(recorded)?;
    Ok(response)
}

/// Maps a failed transfer to an outcome. The source is blamed only if its own verification fails:
/// the network or the destination's disk can also corrupt data.
async fn diagnose(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
    error: CallError,
) -> StepOutcome {
    let depth = match rpc_error_code(&error) {
        Some(RpcErrorCode::SourceCorrupt) => VerifyDepth::Full,
        Some(RpcErrorCode::SourceFailed) => VerifyDepth::Quick,
        _ => return StepOutcome::from_rpc_error(error, None),
    };
    match verify_source(ctx, snapshot, depth).await {
        Ok(_) => StepOutcome::failed(format!(
            "the transfer failed although the source passed verification: {error}"
        )),
        Err(outcome) => outcome,
    }
}

/// How thoroughly a source is verified.
#[derive(Clone, Copy)]
enum VerifyDepth {
    /// Refs, tips and pack trailers. The agent upgrades this to a scrub if a read of the replica
    /// has failed.
    Quick,
    /// Every object.
    Full,
}

async fn send_resync(
    ctx: &ReplicaContext<'_>,
    request: &ResyncRequest,
) -> Result<CopyResponse, CallError> {
    let Some(source) = &ctx.endpoints.source else { return Err(CallError::Cancelled) };
    let destination = &ctx.endpoints.destination;
    ctx.agents()
        .run(calls::Resync, destination, ctx.transfer_from(source), request, ctx.control)
        .await
}

/// Verifies the source before the destination is quarantined in its favour. Object corruption is
/// recorded, which disqualifies the source and causes its own rebuild. Pushes continue during the
/// check, so a fresh snapshot is returned.
async fn verify_source(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
    depth: VerifyDepth,
) -> Result<RepositorySnapshot, StepOutcome> {
    let source = ctx.source()?;
    let blame = ctx.attempt.assignment.source_id;
    // The agent rejects a fence older than its own, and pushes may have advanced it during the
    // transfer.
    let fence = ctx.load_snapshot().await?.map_or(snapshot.fence, |current| current.fence);
    let response = match depth {
        VerifyDepth::Quick => {
            let request = ChecksumRequest { fence: Some(fence) };
            ctx.agents().run(calls::Verify, source, ctx.scope(), &request, ctx.control).await
        }
        VerifyDepth::Full => {
            let request = ScrubRequest { fence: Some(fence), period: None };
            ctx.agents().run(calls::Scrub, source, ctx.scope(), &request, ctx.control).await
        }
    };
    let response = response.map_err(|error| StepOutcome::from_rpc_error(error, blame))?;

    if let Some(source_id) = blame
        && response.deep
    {
        record_object_check(ctx, source_id, &response).await?;
    }
    if let Some(problem) = response.problem {
        return Err(StepOutcome::BadSource {
            message: format!("source replica on {}: {problem}", source.name),
            blame,
        });
    }

    let current = ctx.revalidate().await?;
    if response.checksum.is_none() || response.checksum != current.repository.checksum {
        return ctx.confirm_source(&current).await;
    }
    Ok(current)
}

/// Returns a success whose message ends with the transferred size, unless that is zero.
pub(super) fn transfer_outcome(mut message: String, bytes: ByteSize) -> StepOutcome {
    if bytes > ByteSize::ZERO {
        message = format!("{message} ({})", format_rounded_size(bytes));
    }
    StepOutcome::Succeeded { message, bytes }
}
