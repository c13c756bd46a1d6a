//! The scrub step: checks every object of a replica and records the result.
//!
//! A scrub can take hours and runs alongside pushes. Corruption is recorded regardless of version.
//! A clean result is recorded too, and the checksum is then compared as in the verify step.

use super::verify::{accept_unreadable, found_corrupt, record_object_check, record_verification};
use super::{ReplicaContext, StepContext, StepResult};
use crate::outcome::StepOutcome;
use crate::snapshot::RepositorySnapshot;
use trued_db::storage::maintenance;
use trued_model::wire::{ScrubRequest, VerifyResponse, calls};

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let (ctx, snapshot) = step.load_replica(RepositorySnapshot::require_replica).await?;
    let response = request_scrub(&ctx, &snapshot).await?;
    if let Some(problem) = &response.problem {
        // The agent stops at the first problem, so more corruption may remain. Recording the
        // replica as corrupt completes the scrub and forces a rebuild. Otherwise the scrub would
        // stay due after the resync and back off as ineffective.
        record_object_check(&ctx, ctx.destination_id(), &response).await?;
        return Ok(found_corrupt(problem));
    }
    record_verification(&ctx, snapshot, response).await
}

async fn request_scrub(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<VerifyResponse, StepOutcome> {
    let db = &ctx.worker.database;
    let period = maintenance::scrub_period(db, ctx.repository, ctx.destination_id()).await?;
    let request = ScrubRequest { fence: Some(snapshot.fence), period };
    let destination = &ctx.endpoints.destination;
    let agents = ctx.agents().in_background(ctx.is_background());
    let result = agents.run(calls::Scrub, destination, ctx.scope(), &request, ctx.control).await;
    accept_unreadable(result)
}
