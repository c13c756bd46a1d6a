//! Detects goals that undo each other, using a repository's history when a replica is about to be
//! removed again. The removal is held for operator review. New replicas are never held.

use super::ControllerContext;
use std::collections::BTreeMap;
use trued_db::findings;
use trued_model::attempt::Plan;
use trued_model::finding::Finding;
use trued_model::id::RepositoryId;
use trued_model::{DurationMs, Timestamp};
use trued_planner::scheduler::oscillation::{ChangeDirection, ReplicaCountChange, reverted_by};

/// Period of replica changes that is searched for an oscillation.
const HISTORY_WINDOW: DurationMs = 24 * 3_600_000;

/// Holds removals that another goal would undo, and returns the remaining plans.
pub(super) async fn hold_oscillating(
    shared: &ControllerContext,
    admitted: Vec<(Finding, Plan)>,
    now: Timestamp,
) -> trued_db::Result<Vec<(Finding, Plan)>> {
    let ids: Vec<RepositoryId> =
        admitted.iter().filter_map(|(_, plan)| removal_target(plan)).collect();
    if ids.is_empty() {
        return Ok(admitted);
    }
    let db = &shared.database;
    let mut moves: BTreeMap<RepositoryId, Vec<ReplicaCountChange>> = BTreeMap::new();
    for (repository, goal, step) in
        findings::recent_replica_changes(db, &ids, now - HISTORY_WINDOW).await?
    {
        let Some(direction) = ChangeDirection::of(&step) else { continue };
        moves.entry(repository).or_default().push(ReplicaCountChange { goal, direction });
    }
    let mut allowed = Vec::with_capacity(admitted.len());
    for (finding, plan) in admitted {
        let undone = removal_target(&plan)
            .and_then(|id| Some((id, reverted_by(&finding.goal, moves.get(&id)?)?)));
        match undone {
            Some((repository, other)) => {
                tracing::warn!(
                    target: "trued::event", kind = "goal.oscillation", goal = finding.goal, subject = %finding.subject,
                    other, "goals {} and {other} undo each other on {}: the replica is kept until an \
                         operator reviews it",
                    finding.goal, finding.subject,
                );
                findings::hold_oscillating(db, repository, &finding.goal, other).await?;
            }
            None => allowed.push((finding, plan)),
        }
    }
    Ok(allowed)
}

/// Returns the repository from which a plan removes a replica, if it does.
fn removal_target(plan: &Plan) -> Option<RepositoryId> {
    plan.repository_id
        .filter(|_| ChangeDirection::of(plan.step.as_str()) == Some(ChangeDirection::Removes))
}
