//! The verify step: checks a replica on disk and records the result.

use super::compare::is_outdated;
use super::scrub::record_scrub;
use super::{ReplicaContext, StepContext, StepResult, is_corrupt_or_missing};
use crate::outcome::StepOutcome;
use crate::snapshot::RepositorySnapshot;
use trued_db::storage::guards::WriteOutcome;
use trued_db::storage::replicas::{PackStats, ReplicaMeasurement, record};
use trued_model::ByteSize;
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
    for round in 1..=ctx.worker.settings.max_rounds {
        if let Some(outcome) = record_scrub(ctx, ctx.destination_id(), &response).await? {
            return Ok(outcome);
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
                update_identity(ctx, &snapshot).await;
                return Ok(StepOutcome::succeeded(result_message(&snapshot, &response)));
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

fn result_message(snapshot: &RepositorySnapshot, response: &VerifyResponse) -> String {
    match (&response.problem, response.checksum) {
        (Some(problem), _) => format!("corrupt: {problem}"),
        (None, checksum) if checksum.is_some() && checksum == snapshot.repository.checksum => {
            "healthy".into()
        }
        _ => "refs differ from the authoritative refs".into(),
    }
}
