//! Health checks for goals that are invalid or whose result is out of date.

use super::{HealthInputs, MAX_NAMES, Problem, summarize_names};
use crate::reconciliation::goal_status::has_no_data;
use trued_model::goal::GoalStatus;
use trued_model::humanize::format_list_with;

/// Number of consecutive failed evaluations after which a goal is stale.
const STALE_AFTER: i64 = 3;

/// Reports goals that are unknown because their population is empty.
pub(super) fn goal_no_data(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let no_data = inputs.goals.iter().filter(|status| has_no_data(status));
    let names = summarize_names(no_data.map(|status| status.goal.as_str()))?;
    let message = format!("{names}: the population is empty but was not before");
    Some(Problem::new(
        message,
        "check its population query (trued goal show NAME); if empty is correct: trued goal \
         approve NAME --reason …",
    ))
}

pub(super) fn goal_stale(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let failing = || inputs.goals.iter().filter(|status| status.failures >= STALE_AFTER);
    let unknown = summarize_names(failing().map(|status| status.goal.as_str())).map(|names| {
        format!(
            "{names}: unknown for {STALE_AFTER} or more evaluations; its findings are out of date"
        )
    });
    let overdue = summarize_names(inputs.overdue_goals.iter().map(String::as_str)).map(|names| {
        format!("{names}: missed several scheduled evaluations; its state is out of date")
    });

    let example = failing().find(|status| status.error.is_some()).or_else(|| failing().next());
    let hint = match example {
        Some(status) => error_hint(status, status.error.as_deref(), "GOAL_STALE"),
        None => "check that the controllers are running and read their logs; \
                 docs/runbook/GOAL_STALE.md"
            .to_owned(),
    };
    let messages: Vec<_> = unknown.into_iter().chain(overdue).collect();
    (!messages.is_empty()).then(|| Problem::new(messages.join("; "), hint))
}

/// Distinguishes a bad edit of a running goal, which is not urgent, from a goal with no running
/// version, which checks nothing.
pub(super) fn goal_invalid(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let invalid = || inputs.goals.iter().filter(|status| status.file_error.is_some());
    let first = invalid().next()?;
    let idle = invalid().filter(|status| status.digest.is_none());
    let edited = invalid().filter(|status| status.digest.is_some());

    let mut messages = Vec::new();
    if let Some(names) = summarize_names(idle.map(|status| status.goal.as_str())) {
        messages.push(format!("{names}: invalid file; no version is running"));
    }
    if let Some(names) = summarize_names(edited.map(|status| status.goal.as_str())) {
        messages.push(format!("{names}: invalid file; using the previous version"));
    }
    let hint = error_hint(first, first.file_error.as_deref(), "GOAL_INVALID");
    Some(Problem::new(messages.join("; "), hint))
}

/// Reports overrides that have no effect.
///
/// `config check` rejects invalid overrides, but startup only reports them, so that a controller
/// can always start.
pub(super) fn invalid_overrides(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let message = format_list_with(inputs.invalid_overrides, MAX_NAMES, "; ");
    let hint = "the override has no effect: fix or remove it (trued config check, trued goal set \
         NAME --unset KEY)";
    (!message.is_empty()).then(|| Problem::new(message, hint))
}

/// Builds a hint from the error, the command that shows details and the runbook page.
fn error_hint(status: &GoalStatus, error: Option<&str>, code: &str) -> String {
    let error = error.map_or_else(String::new, |error| format!("{error}; "));
    format!("{error}trued goal show {}; docs/runbook/{code}.md", status.goal)
}
