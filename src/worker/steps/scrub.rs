//! The scrub step: checks every object of a replica and records the result.
//!
//! A scrub can take hours and runs alongside pushes. Corruption is recorded regardless of version.
//! A clean result is recorded too, and the checksum is then compared as in the verify step.

use super::verify::{accept_unreadable, record_verification};
use super::{StepContext, StepResult};
use crate::completion::StepOutcome;
use crate::snapshot::RepositorySnapshot;
use trued_db::maintenance;
use trued_db::replicas::WriteOutcome;
use trued_model::id::FileserverId;
use trued_model::wire::{ChecksumRequest, VerifyResponse};

pub(super) async fn scrub(ctx: &StepContext<'_>, snapshot: RepositorySnapshot) -> StepResult {
    let mut response = request_scrub(ctx, &snapshot).await?;
    // The agent stops at the first problem, so more corruption may remain. Recording the replica as
    // corrupt completes the scrub and forces a rebuild. Otherwise the scrub would stay due after
    // the resync and back off as ineffective.
    response.deep |= response.problem.is_some();
    record_verification(ctx, snapshot, response).await
}

async fn request_scrub(
    ctx: &StepContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<VerifyResponse, StepOutcome> {
    let request = ChecksumRequest { fence: Some(snapshot.fence) };
    let destination = &ctx.endpoints.destination;
    let result =
        ctx.agents().scrub(destination, ctx.repository(), ctx.epoch(), &request, ctx.control).await;
    accept_unreadable(result)
}

/// Records the result of a full object check, if the agent ran one. Returns the final outcome if it
/// found corruption.
pub(super) async fn record_scrub(
    ctx: &StepContext<'_>,
    fileserver_id: FileserverId,
    response: &VerifyResponse,
) -> Result<Option<StepOutcome>, StepOutcome> {
    if !response.deep {
        return Ok(None);
    }
    let (db, repository) = (&ctx.worker.database, ctx.repository());
    let Some(problem) = &response.problem else {
        return require_written(
            maintenance::record_scrub(db, repository, fileserver_id, ctx.epoch()).await?,
        )
        .map(|()| None);
    };
    require_written(
        maintenance::record_corruption(
            db,
            repository,
            fileserver_id,
            ctx.epoch(),
            problem,
            response.generation,
        )
        .await?,
    )?;
    Ok(Some(StepOutcome::Succeeded { message: format!("corrupt: {problem}"), bytes: 0 }))
}

/// Converts a rejected database write to the outcome that ends the attempt.
pub(super) fn require_written(recorded: WriteOutcome) -> Result<(), StepOutcome> {
    match recorded {
        WriteOutcome::Written => Ok(()),
        WriteOutcome::RepositoryChanged => {
            Err(StepOutcome::Stale("the repository was removed".into()))
        }
        WriteOutcome::StaleEpoch => {
            Err(StepOutcome::NotOwned("superseded by a newer attempt on the repository".into()))
        }
    }
}
