//! Upkeep starts nothing while a flood of findings is collected and written (decision 0036).
//!
//! A lost fileserver's backlog is one statement on one processor, and a hundred verifications a second are as much work
//! again. The evaluation says so by a lease, since another controller may be the one that dispatches.

use super::right::Right;
use super::{Shared, millis};
use crate::database::findings::FLOOD;
use crate::database::{Database, Result, leases};
use crate::goal::Goal;
use crate::model::goal::{GoalStatus, Mode};
use std::time::Duration;

/// The lease of a flood is this and its goal's name.
const PREFIX: &str = "flood:";
/// It is not renewed: upkeep waits no longer for a merge that hangs, or for a controller that died.
const LONGEST: Duration = Duration::from_mins(1);

/// Counts the rows of one evaluation, and has the lease from the moment that they are a flood.
#[derive(Debug)]
pub(super) struct Flood {
    right: Right,
    /// Rows that may still come until it is one; none: it is one already, or never will be.
    left: Option<i64>,
}

impl Flood {
    /// For an evaluation that begins; `before` is what SQL remembers of its goal.
    pub(super) fn watch(shared: &Shared, goal: &Goal, before: Option<&GoalStatus>) -> Self {
        let repairs = shared.repairs.now();
        let repair = goal.repair.as_deref().and_then(|name| repairs.get(name));
        let hurries = goal.mode == Mode::Repair && repair.is_some_and(|repair| !repair.yields());
        let right = Right::new(&shared.database, &format!("{PREFIX}{}", goal.name), &shared.holder, LONGEST);
        Self { right, left: usual(before).filter(|_| hurries) }
    }

    /// So many more have come.
    pub(super) async fn count(&mut self, rows: usize) {
        let Some(left) = self.left else { return };
        self.left = Some(left.saturating_sub_unsigned(rows as u64)).filter(|left| *left >= 0);
        if self.left.is_none() && self.right.held().await {
            tracing::info!("a flood of findings: upkeep starts nothing until they are written");
        }
    }

    /// The evaluation is over, however it ended.
    pub(super) async fn end(mut self) {
        self.right.release().await;
    }
}

/// Whether some controller is taking in a flood.
pub(super) async fn any(db: &Database) -> Result<bool> {
    leases::any(db, PREFIX, millis(LONGEST)).await
}

/// The most rows that are no flood. A backlog that stays is none, nor is a goal that fails again: either would keep upkeep
/// away for good.
fn usual(before: Option<&GoalStatus>) -> Option<i64> {
    before.map_or(Some(FLOOD), |before| (before.failures == 0).then(|| before.findings.saturating_add(FLOOD)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_many_more_rows_than_before_of_a_goal_that_did_not_fail() {
        let after =
            |findings, failures| usual(Some(&GoalStatus { findings, failures, ..GoalStatus::new("g") }));
        assert_eq!((usual(None), after(0, 0)), (Some(FLOOD), Some(FLOOD)));
        assert_eq!(after(380_000, 0), Some(380_000 + FLOOD));
        assert_eq!(after(0, 1), None);
    }
}
