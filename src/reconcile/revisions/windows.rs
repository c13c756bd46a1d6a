//! Warnings about a goal's maintenance window, or about a schedule that stands in for one.

use trued_goals::Goal;
use trued_goals::window::resembles_window;

use crate::Definitions;

/// Returns the warning for a goal, which must have its overrides applied.
pub(crate) fn warning(definitions: &Definitions, goal: &Goal) -> Option<String> {
    let name = &goal.name;
    let repair = goal.repair.as_deref().and_then(|repair| definitions.repairs.get(repair));
    match (&goal.window, repair) {
        (Some(_), None) => Some(format!("goal {name} has no repair, so its window has no effect")),
        (Some(window), Some(repair)) => repair.restores_redundancy().then(|| {
            format!(
                "goal {name} restores redundancy, so repositories stay degraded until its \
                     window, {window}"
            )
        }),
        (None, Some(_)) if goal.schedule.as_ref().is_some_and(resembles_window) => Some(format!(
            "the schedule of goal {name} limits only evaluations, so its repairs can start at any \
             time; to confine them, set a window such as `01:00-05:00 Europe/Berlin`"
        )),
        (None, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use trued_goals::SqlEngine;
    use trued_goals::overrides::apply_override;

    use super::*;

    const NIGHT: &str = "01:00-05:00 UTC";

    fn warning_with(name: &str, key: &str, value: &str) -> Option<String> {
        let definitions = Definitions::builtin(SqlEngine::Sqlite);
        let mut goal = Goal::clone(&definitions.goals[name]);
        apply_override(&mut goal, key, value).unwrap();
        warning(&definitions, &goal)
    }

    #[test]
    fn warns_of_a_window_that_is_risky_or_has_no_effect() {
        let with_window = |name: &str| warning_with(name, "window", NIGHT);
        assert!(with_window("replicas-suffice").unwrap().contains("restores redundancy"));
        assert!(with_window("agents-current").unwrap().contains("has no effect"));
        assert_eq!(with_window("replicas-packed"), None);
        assert_eq!(with_window("disks-balance"), None);
    }

    #[test]
    fn warns_of_a_schedule_that_is_meant_as_a_window() {
        let message = warning_with("replicas-packed", "schedule", "0 */2 1-4 * * *").unwrap();
        assert!(message.contains("set a window"), "{message}");
        assert_eq!(warning_with("replicas-packed", "schedule", "0 0 3 * * *"), None);
        assert_eq!(warning_with("agents-current", "schedule", "0 */2 1-4 * * *"), None);
    }
}
