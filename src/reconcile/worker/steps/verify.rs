//! The verify step: checks a replica on disk and records the result.

use super::compare::is_outdated;
use super::{ReplicaContext, StepContext, StepResult, is_corrupt_or_missing, lfs_copies};
use crate::outcome::{StepOutcome, require_written};
use crate::snapshot::RepositorySnapshot;
use trued_db::storage::guards::WriteOutcome;
use trued_db::storage::replicas::{PackStats, ReplicaMeasurement, record};
use trued_db::storage::{maintenance, ref_counts};
use trued_model::ByteSize;
use trued_model::id::FileserverId;
use trued_model::wire::{ChecksumRequest, VerifyResponse, calls};
use trued_rpc::CallError;
use trued_runtime::telemetry::with_causes;

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let (ctx, snapshot) = step.load_replica(RepositorySnapshot::require_replica).await?;
    verify(&ctx, snapshot).await
}

pub(super) async fn verify(ctx: &ReplicaContext<'_>, snapshot: RepositorySnapshot) -> StepResult {
    let response = request_verify(ctx, &snapshot).await?;
    record_verification(ctx, snapshot, response).await
}

/// Records a verification that ran after the snapshot was taken. Verifies again if a push
/// intervened.
pub(super) async fn record_verification(
    ctx: &ReplicaContext<'_>,
    mut snapshot: RepositorySnapshot,
    mut response: VerifyResponse,
) -> StepResult {
    // The record clears the agent's flag, which may have been about an LFS object.
    lfs_copies::request_comparison(ctx, &snapshot).await?;
    for round in 1..=ctx.worker.settings.max_rounds {
        if response.deep {
            record_object_check(ctx, ctx.destination_id(), &response).await?;
            if let Some(problem) = &response.problem {
                return Ok(found_corrupt(problem));
            }
        }

        let version = snapshot.repository.version;
        let measurements = [build_measurement(ctx, &response)];
        let recorded =
            if is_outdated(ctx, &snapshot, ctx.destination_id(), response.journal_version).await? {
                WriteOutcome::RepositoryChanged
            } else {
                record(&ctx.worker.database, ctx.repository, version, ctx.epoch(), &measurements)
                    .await?
            };
        match recorded {
            WriteOutcome::Written => {
                if let Some(refs) = response.refs
                    && response.checksum == snapshot.repository.checksum
                {
                    ref_counts::record(&ctx.worker.database, ctx.repository, version, refs).await?;
                }
                update_identity(ctx, &snapshot).await;
                return Ok(verdict(&snapshot, &response));
            }
            WriteOutcome::StaleEpoch => return Err(StepOutcome::superseded()),
            WriteOutcome::RepositoryChanged => ctx.pause_pushes(round).await?,
        }

        // The replica's state may have changed meanwhile.
        snapshot = ctx.revalidate().await?;
        response = request_verify(ctx, &snapshot).await?;
    }
    Err(StepOutcome::failed("concurrent pushes interrupted every verification of the replica"))
}

/// Records the result of a check of every object. It holds whatever the replica's version, because
/// no push mends or damages stored objects.
pub(super) async fn record_object_check(
    ctx: &ReplicaContext<'_>,
    fileserver: FileserverId,
    response: &VerifyResponse,
) -> Result<(), StepOutcome> {
    let db = &ctx.worker.database;
    let id = ctx.repository;
    let epoch = ctx.epoch();
    require_written(match &response.problem {
        None => maintenance::record_scrub(db, id, fileserver, epoch).await?,
        Some(problem) => {
            let generation = response.generation;
            maintenance::record_corruption(db, id, fileserver, epoch, problem, generation).await?
        }
    })
}

/// Updates the identity stored next to the replica, for example after a rename. The database may
/// have to be rebuilt from it. On failure, the next verification tries again.
async fn update_identity(ctx: &ReplicaContext<'_>, snapshot: &RepositorySnapshot) {
    let result = ctx
        .agents()
        .send(calls::PutIdentity, &ctx.endpoints.destination, ctx.scope(), &snapshot.identity())
        .await;
    if let Err(error) = result {
        tracing::debug!(error = with_causes(&error), "cannot update the replica's identity");
    }
}

/// Requests a verification from the agent. A corrupt or missing replica is a result, not an error.
pub(super) async fn request_verify(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<VerifyResponse, StepOutcome> {
    let request = ChecksumRequest { fence: Some(snapshot.fence) };
    let destination = &ctx.endpoints.destination;
    let agents = ctx.agents().in_background(ctx.is_background());
    let result = agents.run(calls::Verify, destination, ctx.scope(), &request, ctx.control).await;
    accept_unreadable(result)
}

/// Converts the rejection of a corrupt or missing replica to a result. Other errors end the step.
pub(super) fn accept_unreadable(
    result: Result<VerifyResponse, CallError>,
) -> Result<VerifyResponse, StepOutcome> {
    match result {
        Err(CallError::Rejected(rejection)) if is_corrupt_or_missing(rejection.code) => {
            Ok(unreadable_response(rejection.message))
        }
        other => other.map_err(|error| StepOutcome::from_rpc_error(error, None)),
    }
}

/// Builds the verification result for a replica that is missing or cannot be opened.
fn unreadable_response(problem: String) -> VerifyResponse {
    VerifyResponse {
        checksum: None,
        problem: Some(problem),
        journal_version: 0,
        bytes: ByteSize::ZERO,
        pack_stats: PackStats::default(),
        // The replica stays out of sync until it is rebuilt, so clear all inventory flags.
        generation: i64::MAX,
        deep: false,
        refs: None,
    }
}

fn build_measurement(ctx: &ReplicaContext<'_>, response: &VerifyResponse) -> ReplicaMeasurement {
    ReplicaMeasurement {
        fileserver_id: ctx.destination_id(),
        // A corrupt replica gets no checksum, even if its refs are readable.
        checksum: response.checksum.filter(|_| response.problem.is_none()),
        bytes: response.checksum.map(|_| response.bytes),
        pack_stats: response.checksum.map(|_| response.pack_stats),
        verified_generation: Some(response.generation),
    }
}

fn verdict(snapshot: &RepositorySnapshot, response: &VerifyResponse) -> StepOutcome {
    match (&response.problem, response.checksum) {
        (Some(problem), _) => found_corrupt(problem),
        (None, checksum) if checksum.is_some() && checksum == snapshot.repository.checksum => {
            StepOutcome::succeeded("healthy")
        }
        _ => StepOutcome::succeeded("refs differ from the authoritative refs"),
    }
}

/// A check that finds damage has done its work. Another goal repairs the replica.
pub(super) fn found_corrupt(problem: &str) -> StepOutcome {
    StepOutcome::succeeded(format!("corrupt: {problem}"))
}
