//! Detects goals that are overdue for evaluation. Their stored state alone does not show this.

use trued_db::Result;
use crate::state::ApiState;
use crate::overrides;
use trued_model::Millis;
use trued_model::goal::GoalStatus;
use chrono::DateTime;

/// A goal is stalled when this many scheduled evaluations are missing.
const MISSED_EVALUATIONS: usize = 2;
/// Time allowed for the last of them to start, in addition to the goal's own timeout.
const GRACE_PERIOD: Millis = 60_000;

/// Returns the names of overdue goals. Skips goals whose schedule this process does not know.
///
/// # Errors
/// Fails on a database error.
pub async fn overdue_goals(api: &ApiState, states: &[GoalStatus], now: Millis) -> Result<Vec<String>> {
    let overrides = overrides::load_overrides(&api.db, &api.config_overrides).await?;
    let entries = (api.hooks.goals)();
    let is_overdue = |status: &&GoalStatus| {
        let entry = entries.iter().find(|entry| entry.name == status.goal);
        let Some(goal) = entry.and_then(|entry| entry.with_overrides(&overrides).running) else { return false };
        let schedule = goal.schedule.as_ref().or(api.sampler.default_schedule.as_ref());
        schedule
            .zip(status.evaluated_at)
            .is_some_and(|(schedule, at)| is_late(schedule, at, now - goal.timeout))
    };
    Ok(states.iter().filter(is_overdue).map(|status| status.goal.clone()).collect())
}

fn is_late(schedule: &cron::Schedule, evaluated_at: Millis, now: Millis) -> bool {
    let at = DateTime::from_timestamp_millis(evaluated_at).unwrap_or_default();
    schedule.after(&at).nth(MISSED_EVALUATIONS - 1).is_some_and(|due| due.timestamp_millis() + GRACE_PERIOD < now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdue_depends_on_goal_schedule() {
        const MINUTE: Millis = 60_000;
        let late = |schedule: &str, minutes: Millis| {
            is_late(&trued_model::cron::parse(schedule).unwrap(), 0, minutes * MINUTE)
        };
        assert!(!late("0 */2 * * * *", 5) && late("0 */2 * * * *", 6), "due after 2 and 4 minutes");
        assert!(!late("0 0 3 * * *", 24 * 60) && late("0 0 3 * * *", 2 * 24 * 60));
    }
}
