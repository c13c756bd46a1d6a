//! The move step: creates a new replica and marks the finding's replica as leaving.
//!
//! Both changes happen in one transaction, and only if the new replica is live and in sync, so the
//! number of replicas that count towards the replication factor never drops. This step removes
//! nothing. A leaving replica still serves reads, receives pushes and votes until another goal
//! removes it.

use super::replicate::create_replica;
use super::{StepContext, StepResult};
use crate::completion::StepOutcome;
use crate::snapshot::RepositorySnapshot;
use trued_model::fleet::ReplicaState;

pub(super) async fn move_replica(
    ctx: &StepContext<'_>,
    snapshot: RepositorySnapshot,
) -> StepResult {
    let leaving = ctx.attempt.subject.fileserver().ok_or_else(|| {
        StepOutcome::Stale("a move requires a replica, but the finding's subject is not one".into())
    })?;
    match snapshot.replica(leaving).map(|replica| replica.state) {
        Some(ReplicaState::Live) => create_replica(ctx, &snapshot, Some(leaving)).await,
        Some(state) => {
            Err(StepOutcome::Stale(format!("the replica on {} is {state}", snapshot.name(leaving))))
        }
        None => Err(StepOutcome::Stale(format!(
            "the replica on {} no longer exists",
            snapshot.name(leaving)
        ))),
    }
}
