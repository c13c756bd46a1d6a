//! Suspends the start of maintenance while a flood of findings is collected and written (decision
//! 0010).
//!
//! Writing the backlog of a lost fileserver is a single statement on one CPU, and 100 verifications
//! per second would double that load. The evaluation signals the flood with a lease, because a
//! different controller may be dispatching.

use std::time::Duration;

use trued_db::reconcile::findings::FLOOD_THRESHOLD;
use trued_db::reconcile::leases;
use trued_db::{Database, Result};
use trued_goals::Goal;
use trued_model::goal::{GoalMode, GoalStatus};

use crate::ControllerContext;
use crate::lease::LeaderLease;

/// Prefix of a flood's lease name, followed by the goal name.
const LEASE_PREFIX: &str = "flood:";
/// The lease is never renewed, which limits how long a hung merge or dead controller blocks
/// maintenance.
const LEASE_TTL: Duration = Duration::from_mins(1);

/// Counts the rows of one evaluation and takes the lease once they become a flood.
#[derive(Debug)]
pub(crate) struct FloodGuard {
    lease: LeaderLease,
    /// Rows remaining below the threshold. `None` if it was exceeded or does not apply.
    remaining: Option<i64>,
}

impl FloodGuard {
    /// Creates a guard for a new evaluation. `before` is the goal's stored status.
    pub(crate) fn watch(
        shared: &ControllerContext,
        goal: &Goal,
        before: Option<&GoalStatus>,
    ) -> Self {
        let repairs = shared.repairs();
        let repair = goal.repair.as_deref().and_then(|name| repairs.get(name));
        let urgent = shared.definitions.current().is_builtin(&goal.name)
            && goal.mode == GoalMode::Repair
            && repair.is_some_and(|repair| !repair.is_preemptible());
        let lease = LeaderLease::new(
            &shared.database,
            &format!("{LEASE_PREFIX}{}", goal.name),
            &shared.holder,
            LEASE_TTL,
        );
        Self { lease, remaining: threshold(before).filter(|_| urgent) }
    }

    /// Counts additional rows.
    pub(crate) async fn count(&mut self, rows: usize) {
        let Some(remaining) = self.remaining else { return };
        let left = remaining.saturating_sub_unsigned(rows as u64);
        self.remaining = (left >= 0).then_some(left);
        if self.remaining.is_none() && self.lease.ensure_held().await {
            tracing::info!("flood of findings; no maintenance starts until they are written");
        }
    }

    /// Releases the lease after the evaluation, whatever its result.
    pub(crate) async fn end(mut self) {
        self.lease.release().await;
    }
}

/// Whether any controller is writing a flood.
pub(crate) async fn in_progress(db: &Database) -> Result<bool> {
    leases::any_held(db, LEASE_PREFIX, LEASE_TTL).await
}

/// Returns the row count above which an evaluation is a flood. A persistent backlog or a repeatedly
/// failing goal does not qualify, because either would block maintenance indefinitely.
fn threshold(before: Option<&GoalStatus>) -> Option<i64> {
    let Some(before) = before else { return Some(FLOOD_THRESHOLD) };
    (before.failures == 0).then(|| before.findings.saturating_add(FLOOD_THRESHOLD))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threshold_is_relative_to_last_successful_evaluation() {
        let after = |findings, failures| {
            threshold(Some(&GoalStatus { findings, failures, ..GoalStatus::new("g") }))
        };
        assert_eq!(threshold(None), Some(FLOOD_THRESHOLD));
        assert_eq!(after(0, 0), Some(FLOOD_THRESHOLD));
        assert_eq!(after(380_000, 0), Some(380_000 + FLOOD_THRESHOLD));
        assert_eq!(after(0, 1), None);
    }
}
