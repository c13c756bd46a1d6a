//! Goals that nobody evaluates though they are due: their last state looks like any other.

use crate::database::Result;
use crate::http::state::Api;
use crate::http::steering;
use crate::model::Millis;
use crate::model::goal::GoalStatus;
use chrono::DateTime;

/// A goal is stalled when this many scheduled evaluations are missing.
const TIMES: usize = 2;
/// Time allowed for the last of them to start, in addition to the goal's own timeout.
const GRACE: Millis = 60_000;

/// Their names. Of one whose schedule is not known here nothing is said.
///
/// # Errors
/// When the engine fails.
pub async fn unattended(api: &Api, states: &[GoalStatus], now: Millis) -> Result<Vec<String>> {
    let over = steering::over(&api.db, &api.configured).await?;
    let entries = (api.hooks.goals)();
    let is_left = |status: &&GoalStatus| {
        let entry = entries.iter().find(|entry| entry.name == status.goal);
        let Some(goal) = entry.and_then(|entry| entry.set(&over).running) else { return false };
        let schedule = goal.schedule.as_ref().or(api.sampler.usual.as_ref());
        schedule
            .zip(status.evaluated_at)
            .is_some_and(|(schedule, at)| is_late(schedule, at, now - goal.timeout))
    };
    Ok(states.iter().filter(is_left).map(|status| status.goal.clone()).collect())
}

fn is_late(schedule: &cron::Schedule, evaluated_at: Millis, now: Millis) -> bool {
    let at = DateTime::from_timestamp_millis(evaluated_at).unwrap_or_default();
    schedule.after(&at).nth(TIMES - 1).is_some_and(|due| due.timestamp_millis() + GRACE < now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_goal_is_late_by_its_own_schedule() {
        const MINUTE: Millis = 60_000;
        let late = |schedule: &str, minutes: Millis| {
            is_late(&crate::model::cron::read(schedule).unwrap(), 0, minutes * MINUTE)
        };
        assert!(!late("0 */2 * * * *", 5) && late("0 */2 * * * *", 6), "due after 2 and 4 minutes");
        assert!(!late("0 0 3 * * *", 24 * 60) && late("0 0 3 * * *", 2 * 24 * 60));
    }
}
