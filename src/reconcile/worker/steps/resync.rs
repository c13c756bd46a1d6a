//! The resync step: updates an existing replica to the authoritative refs, including their objects.
//!
//! A replica that cannot be updated in place is quarantined and rebuilt from a verified source.

use super::compare::compare_all;
use super::verify::record_object_check;
use super::{ReplicaContext, StepContext, StepResult};
use crate::outcome::{StepOutcome, require_written, rpc_error_code};
use crate::snapshot::RepositorySnapshot;
use trued_db::storage::{maintenance, prunes};
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::fleet::Replica;
use trued_model::units::format_rounded_size;
use trued_model::wire::{
    ChecksumRequest, CopyResponse, ResyncRequest, RpcErrorCode, ScrubRequest, calls,
};
use trued_rpc::CallError;

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let (ctx, snapshot) = step.load_replica(RepositorySnapshot::require_replica).await?;
    let mut response = sync_from_source(&ctx, &snapshot).await?;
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
    let blame = ctx.attempt.plan.source_id;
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

/// How the agent updates its replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ResyncMode {
    /// In place, checking all history.
    InPlace,
    /// In place, checking only the new history if the replica has merely missed pushes.
    Stale,
    /// In place, to catch up with the pushes since a transfer in the same attempt.
    Incremental,
    /// Quarantines the replica and copies the source.
    Rebuild,
}

/// Builds the request for a resync at the snapshot's version.
pub(super) fn build_request(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
    mode: ResyncMode,
) -> ResyncRequest {
    ResyncRequest {
        identity: snapshot.identity(),
        fence: Some(snapshot.fence),
        bytes_per_second: ctx.attempt.plan.bytes_per_second,
        rebuild: mode == ResyncMode::Rebuild,
        incremental: mode == ResyncMode::Incremental,
        last_in_sync: snapshot
            .replica(ctx.destination_id())
            .filter(|_| mode == ResyncMode::Stale)
            .and_then(last_in_sync),
        keep: Vec::new(),
    }
}

/// Returns the checksum with which a replica fell out of sync, unless it may be damaged. A
/// verification at or after that time has replaced the checksum with whatever it found.
fn last_in_sync(replica: &Replica) -> Option<Checksum> {
    replica.checksum.filter(|_| {
        let times = replica.verified_at.zip(replica.out_of_sync_since);
        times.is_some_and(|(verified_at, since)| verified_at < since)
    })
}

/// Returns a success whose message ends with the transferred size, unless that is zero.
pub(super) fn transfer_outcome(mut message: String, bytes: ByteSize) -> StepOutcome {
    if bytes > ByteSize::ZERO {
        message = format!("{message} ({})", format_rounded_size(bytes));
    }
    StepOutcome::Succeeded { message, bytes }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::Timestamp;
    use trued_model::fleet::ReplicaState;
    use trued_model::id::{FileserverId, RepositoryId};

    #[test]
    fn only_a_replica_that_missed_pushes_has_a_trusted_checksum() {
        let checksum = Some(Checksum { key: 1, sum: [1; 32] });
        let at = |millis| Some(Timestamp::from_millis(millis));
        let stale = Replica {
            repository_id: RepositoryId(1),
            fileserver_id: FileserverId(1),
            state: ReplicaState::Live,
            version: Some(1),
            checksum,
            in_sync: false,
            out_of_sync_since: at(2),
            bytes: ByteSize::ZERO,
            verified_at: at(1),
            corruption: None,
            copied_from: None,
            base: None,
        };
        assert_eq!(last_in_sync(&stale), checksum);
        for verified_at in [None, at(2), at(3)] {
            assert_eq!(last_in_sync(&Replica { verified_at, ..stale.clone() }), None);
        }
    }
}
