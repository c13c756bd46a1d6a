//! The resume step: finishes or rolls back an interrupted replica creation or removal.
//!
//! A removal is finished unless the replica is needed again. A new replica goes live if it is
//! complete on disk, including its objects, and has the authoritative checksum. Otherwise its row
//! is deleted, which leaves an orphaned replica or a staging directory that the agent cleans up.

use super::{
    ReplicaContext, StepContext, StepResult, is_corrupt_or_missing, lfs_copies, remove, replicate,
    verify,
};
use crate::outcome::{StepOutcome, require_written};
use crate::snapshot::RepositorySnapshot;
use trued_db::storage::replicas::abandon_copy;
use trued_model::fleet::ReplicaState;
use trued_rpc::CallError;

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let (ctx, snapshot) = step.load_replica(RepositorySnapshot::require_in_transition).await?;
    let fileserver_id = ctx.destination_id();
    match snapshot.replica(fileserver_id).map(|replica| replica.state) {
        Some(ReplicaState::Creating) => resume_creation(&ctx, &snapshot).await,
        Some(ReplicaState::Removing) => remove::finish(&ctx, &snapshot).await,
        _ => Err(StepOutcome::Stale("no interrupted operation is left to resume".into())),
    }
}

async fn resume_creation(ctx: &ReplicaContext<'_>, snapshot: &RepositorySnapshot) -> StepResult {
    let fileserver_id = ctx.destination_id();
    let is_allowed = ctx.rules.allow(fileserver_id);
    if is_allowed && is_complete(ctx, snapshot).await? {
        lfs_copies::fill_destination(ctx, snapshot).await?;
        let message = if replicate::publish(ctx, snapshot, None, None).await? {
            "the replica was complete and is now live"
        } else {
            "the replica was complete; a push arrived meanwhile, the next evaluation will recheck"
        };
        return Ok(StepOutcome::succeeded(message));
    }
    require_written(
        abandon_copy(&ctx.worker.database, ctx.repository, fileserver_id, ctx.epoch()).await?,
    )?;
    let problem = if is_allowed { "incomplete" } else { "forbidden by a strict rule" };
    Ok(StepOutcome::succeeded(format!("the replica was {problem} and has been abandoned")))
}

async fn is_complete(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<bool, StepOutcome> {
    let response = match ctx.checksum(&ctx.endpoints.destination, snapshot.fence).await {
        Ok(response) => response,
        Err(CallError::Rejected(rejection)) if is_corrupt_or_missing(rejection.code) => {
            return Ok(false);
        }
        Err(error) => return Err(StepOutcome::from_rpc_error(error, None)),
    };
    if Some(response.checksum) != snapshot.repository.checksum {
        return Ok(false);
    }
    // The checksum covers only refs. The objects have not been checked yet.
    Ok(verify::request_verify(ctx, snapshot).await?.problem.is_none())
}
