//! Bounds the database time that the operator's goals use.
//!
//! After an evaluation, successful or not, such a goal rests in proportion to its duration and to
//! the number of goals that share the time. The rest follows from `goal_states` alone, so all
//! controllers and the health checks agree on it, and it survives restarts.

use std::time::Duration;

use trued_goals::{Goal, SqlEngine};
use trued_model::Timestamp;
use trued_model::goal::GoalStatus;

use crate::Definitions;

/// An evaluation that takes longer is expensive.
pub const EXPENSIVE_AFTER: Duration = Duration::from_secs(2);
/// All expensive goals together use at most a tenth of one session's time.
const EXPENSIVE_FACTOR: u32 = 10;
/// All cheap goals together use at most half of one session's time.
const CHEAP_FACTOR: u32 = 2;
/// A merge holds the only write lock of SQLite, for under a second with this many findings.
const MAX_SQLITE_FINDINGS: u64 = 50_000;

impl Definitions {
    /// Whether the goal is built in, or replaces one that is. Such a goal never rests.
    pub fn is_builtin(&self, goal: &str) -> bool {
        self.files.builtin.contains_key(&format!("goals/{goal}.sql"))
    }

    /// Returns the number of findings that the goal may have open.
    pub fn max_findings(&self, goal: &Goal) -> u64 {
        if self.engine == SqlEngine::Sqlite && !self.is_builtin(&goal.name) {
            goal.max_rows.min(MAX_SQLITE_FINDINGS)
        } else {
            goal.max_rows
        }
    }
}

/// Whether the last evaluation of the goal's current version was expensive.
pub fn is_expensive(status: &GoalStatus) -> bool {
    duration_of(status) > EXPENSIVE_AFTER
}

fn duration_of(status: &GoalStatus) -> Duration {
    status.duration_ms.unwrap_or_default().to_duration()
}

/// What the operator's goals cost at their last evaluations.
#[derive(Debug)]
pub struct Pacing<'a> {
    definitions: &'a Definitions,
    cheap_goals: u32,
    expensive_goals: u32,
    total_duration: Duration,
}

impl<'a> Pacing<'a> {
    pub fn new(definitions: &'a Definitions, states: &[GoalStatus]) -> Self {
        let total_duration = Duration::ZERO;
        let mut pacing = Self { definitions, cheap_goals: 0, expensive_goals: 0, total_duration };
        for status in states.iter().filter(|status| !definitions.is_builtin(&status.goal)) {
            pacing.total_duration += duration_of(status);
            if is_expensive(status) {
                pacing.expensive_goals += 1;
            } else {
                pacing.cheap_goals += 1;
            }
        }
        pacing
    }

    /// Returns the least time from the start of the goal's last evaluation to that of the next.
    pub fn min_interval(&self, status: &GoalStatus) -> Duration {
        let factor = if self.definitions.is_builtin(&status.goal) {
            0
        } else if is_expensive(status) {
            EXPENSIVE_FACTOR * self.expensive_goals.max(1)
        } else {
            CHEAP_FACTOR * self.cheap_goals.max(1)
        };
        duration_of(status).saturating_mul(factor)
    }

    /// Returns when the goal's rest ends. One that began before a backward clock step is over.
    pub fn rests_until(&self, status: &GoalStatus, now: Timestamp) -> Timestamp {
        let started_at = status.evaluated_at.filter(|at| *at <= now);
        started_at.map_or(now, |at| at + self.min_interval(status))
    }

    /// Returns how long the goal may rest and then queue behind the operator's other goals.
    pub fn max_delay(&self, status: &GoalStatus) -> Duration {
        let queue = if self.definitions.is_builtin(&status.goal) || !is_expensive(status) {
            Duration::ZERO
        } else {
            self.total_duration
        };
        self.min_interval(status) + queue
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::Millis;

    fn took(goal: &str, millis: i64) -> GoalStatus {
        GoalStatus {
            evaluated_at: Some(Timestamp::from_secs(1_000)),
            duration_ms: Some(Millis(millis)),
            ..GoalStatus::new(goal)
        }
    }

    #[test]
    fn expensive_goals_share_a_tenth_and_slow_no_other_goal() {
        let definitions = Definitions::builtin(SqlEngine::Sqlite);
        let others = [took("limit", 10), took("replicas-suffice", 50_000)];
        for count in [1, 2, 7, 200] {
            let scans: Vec<_> = (1..=count).map(|n| took("scan", n * 3_000)).collect();
            let pacing = Pacing::new(&definitions, &[&scans[..], &others].concat());
            let share = |scan| duration_of(scan).div_duration_f64(pacing.min_interval(scan));
            let total: f64 = scans.iter().map(share).sum();
            assert!((total - 0.1).abs() < 1e-6, "{count} goals use {total}");
            assert_eq!(pacing.max_delay(&others[0]), Duration::from_millis(20));
            assert_eq!(pacing.max_delay(&others[1]), Duration::ZERO);
        }
    }

    #[test]
    fn rest_follows_a_timeout_but_not_a_backward_clock_step() {
        let definitions = Definitions::builtin(SqlEngine::Sqlite);
        let states = [GoalStatus { failures: 1, ..took("scan", 600_000) }];
        let pacing = Pacing::new(&definitions, &states);
        let at = Timestamp::from_secs;
        assert_eq!(pacing.rests_until(&states[0], at(1_600)), at(7_000));
        assert_eq!(pacing.rests_until(&states[0], at(5)), at(5));
    }
}
