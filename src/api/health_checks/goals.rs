//! Health checks for goals: empty population, stale evaluation, invalid file and ineffective
//! overrides.

use super::{HealthInputs, MAX_NAMES, CheckResult, summarize_names};
use trued_model::humanize::{format_count, format_list_with};
use trued_model::goal::{GoalState, GoalStatus};

/// Number of consecutive failed evaluations after which a goal is stale.
const STALE_AFTER: i64 = 3;

/// Reports goals that are unknown because their population is empty.
pub(super) fn no_data(facts: &HealthInputs<'_>) -> CheckResult {
    let no_data = facts.goals.iter().filter(|status| has_no_data(status));
    let names = summarize_names(no_data.map(|status| status.goal.as_str()))?;
    let message = format!("{names}: the population is empty but was not before");
    Some((message, "check its population query (trued goal show NAME); if empty is correct: trued goal approve NAME --reason …".to_owned()))
}

/// Whether the last evaluation failed because the goal's population was empty.
#[must_use]
pub fn has_no_data(status: &GoalStatus) -> bool {
    status.state == GoalState::Unknown && status.error.as_deref().is_some_and(|error| error.contains("GOAL_DEAD"))
}

pub(super) fn stale(facts: &HealthInputs<'_>) -> CheckResult {
    let failing = || facts.goals.iter().filter(|status| status.failures >= STALE_AFTER);
    let unknown = summarize_names(failing().map(|status| status.goal.as_str())).map(|names| {
        format!("{names}: unknown for {STALE_AFTER} or more evaluations; its findings are out of date")
    });
    let overdue = summarize_names(facts.overdue_goals.iter().map(String::as_str))
        .map(|names| format!("{names}: missed several scheduled evaluations; its state is out of date"));
    let hint = failing().find(|status| status.error.is_some()).or_else(|| failing().next()).map_or_else(
        || "check that the controllers are running and read their logs; docs/runbook/GOAL_STALE.md".to_owned(),
        |status| error_hint(status, status.error.as_deref(), "GOAL_STALE"),
    );
    let messages: Vec<_> = unknown.into_iter().chain(overdue).collect();
    (!messages.is_empty()).then(|| (messages.join("; "), hint))
}

/// Builds a hint from the error, the command that shows details and the runbook page.
fn error_hint(status: &GoalStatus, error: Option<&str>, code: &str) -> String {
    let error = error.map_or_else(String::new, |error| format!("{error}; "));
    format!("{error}trued goal show {}; docs/runbook/{code}.md", status.goal)
}

/// Distinguishes a bad edit of a running goal, which is not urgent, from a goal with no running
/// version, which checks nothing.
pub(super) fn invalid(facts: &HealthInputs<'_>) -> CheckResult {
    let invalid = || facts.goals.iter().filter(|status| status.file_error.is_some());
    let names_where =
        |runs: bool| summarize_names(invalid().filter(|status| status.digest.is_some() == runs).map(|status| status.goal.as_str()));
    let idle = names_where(false).map(|names| format!("{names}: invalid file; no version is running"));
    let edited = names_where(true)
        .map(|names| format!("{names}: invalid file; using the previous version"));
    let hint = invalid().next().map(|status| error_hint(status, status.file_error.as_deref(), "GOAL_INVALID"));
    let messages: Vec<_> = idle.into_iter().chain(edited).collect();
    (!messages.is_empty()).then(|| (messages.join("; "), hint.unwrap_or_default()))
}

/// `config check` rejects invalid overrides, but startup only reports them, so that a controller
/// can always start.
pub(super) fn invalid_overrides(facts: &HealthInputs<'_>) -> CheckResult {
    let first = format_list_with(facts.invalid_overrides, MAX_NAMES, "; ");
    let hint =
        "the override has no effect: fix or remove it (trued config check, trued goal set NAME --unset KEY)";
    (!first.is_empty()).then(|| (first, hint.to_owned()))
}

pub(super) fn no_replica(facts: &HealthInputs<'_>) -> CheckResult {
    let message = repositories_having(facts, "copies-exist", "no healthy replica; no replica will be deleted")?;
    // The backlog lists only findings that have a repair.
    Some((message, "run trued goal run copies-exist, then see the runbook".to_owned()))
}

pub(super) fn last_replica(facts: &HealthInputs<'_>) -> CheckResult {
    let message = repositories_having(facts, "last-copies-safe", "only one healthy replica left")?;
    Some((message, "trued backlog --goal last-copies-safe".to_owned()))
}

/// No repair can add capacity and new disks take weeks, so warn early.
pub(super) fn headroom_low(facts: &HealthInputs<'_>) -> CheckResult {
    let status = facts.goals.iter().find(|status| status.goal == "headroom-remains" && status.findings > 0)?;
    let stand = if status.findings == 1 { "stands" } else { "stand" };
    let fileservers = format_count(status.findings, "fileserver");
    let message = format!("{fileservers} {stand} in racks whose replicas would not fit elsewhere");
    Some((message, "trued goal run headroom-remains shows the racks and the missing capacity".to_owned()))
}

/// Formats "N repositories have ..." from a goal's finding count. An unknown goal's last count is
/// assumed to still apply.
fn repositories_having(facts: &HealthInputs<'_>, goal: &str, condition: &str) -> Option<String> {
    let status = facts.goals.iter().find(|status| status.goal == goal && status.findings > 0)?;
    let have = if status.findings == 1 { "has" } else { "have" };
    Some(format!("{} {have} {condition}", format_count(status.findings, "repository")))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{facts, goal};
    use super::super::{BacklogCounts, report};
    use super::*;

    #[test]
    fn no_replica_hint_points_to_goal_run() {
        let none = BacklogCounts::default();
        let health = report(&facts(&[goal("copies-exist", GoalState::Unmet, 2)], &none, &[])).details.remove(0);
        assert_eq!(health.hint, "run trued goal run copies-exist, then see the runbook");
    }

    #[test]
    fn overdue_goal_is_stale_even_if_met() {
        let (none, overdue) = (BacklogCounts::default(), ["a".to_owned()]);
        let goals = [goal("a", GoalState::Met, 0)];
        let health = report(&HealthInputs { overdue_goals: &overdue, ..facts(&goals, &none, &[]) });
        assert_eq!((health.level.as_str(), health.codes), ("HEALTH_WARN", vec!["GOAL_STALE".to_owned()]));
        assert!(health.details[0].message.starts_with("a: missed several scheduled evaluations"), "{:?}", health.details);
    }

    #[test]
    fn low_headroom_is_a_mutable_warning() {
        let none = BacklogCounts::default();
        let health = |findings| {
            let goals = [goal("headroom-remains", GoalState::Unmet, findings)];
            report(&facts(&goals, &none, &[]))
        };
        let low = health(12);
        assert_eq!((low.level.as_str(), low.codes), ("HEALTH_WARN", vec!["HEADROOM_LOW".to_owned()]));
        let message = "12 fileservers stand in racks whose replicas would not fit elsewhere";
        assert_eq!(low.details[0].message, message);
        assert!(health(0).codes.is_empty());
        assert!(!super::super::muted::UNMUTABLE_CODES.contains(&"HEADROOM_LOW"));
    }

    #[test]
    fn invalid_file_reports_whether_previous_version_runs() {
        let none = BacklogCounts::default();
        let bad = |name: &str, digest: Option<&str>| GoalStatus {
            file_error: Some(format!("goals/{name}.sql:7:12: no")),
            digest: digest.map(str::to_owned),
            ..goal(name, GoalState::Met, 0)
        };
        let health = |goals: &[GoalStatus]| report(&facts(goals, &none, &[])).details.remove(0);
        let (new, old) = (bad("new", None), bad("old", Some("d")));
        let (idle, runs) = (
            "new: invalid file; no version is running",
            "old: invalid file; using the previous version",
        );
        assert_eq!(health(std::slice::from_ref(&new)).message, idle);
        assert_eq!(health(std::slice::from_ref(&old)).message, runs);
        let both = health(&[old, new]);
        assert_eq!((both.code.as_str(), both.message), ("GOAL_INVALID", format!("{idle}; {runs}")));
        let hint = "goals/old.sql:7:12: no; trued goal show old; docs/runbook/GOAL_INVALID.md";
        assert_eq!(both.hint, hint);
        let late =
            GoalStatus { failures: 3, error: Some("timed out".into()), ..goal("a", GoalState::Unknown, 0) };
        let late = health(&[late]);
        let hint = "timed out; trued goal show a; docs/runbook/GOAL_STALE.md";
        assert_eq!((late.code.as_str(), late.hint.as_str()), ("GOAL_STALE", hint));
    }
}
