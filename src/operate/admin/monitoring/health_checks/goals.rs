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
        Some(status) => stale_hint(status),
        None => "check that the controllers are running and read their logs; \
                 docs/runbook/GOAL_STALE.md"
            .to_owned(),
    };
    let messages: Vec<_> = unknown.into_iter().chain(overdue).collect();
    (!messages.is_empty()).then(|| Problem::new(messages.join("; "), hint))
}

/// Distinguishes a file in force that cannot be used, which checks nothing, from a saved change
/// that was not applied, which is not urgent.
pub(super) fn goal_invalid(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let mut messages = Vec::new();
    if let Some(paths) = summarize_names(inputs.definition_errors.keys().map(String::as_str)) {
        messages.push(format!("{paths}: invalid in this version of trued, and not running"));
    }
    let rejected = inputs.pending_change.filter(|change| !change.errors.is_empty());
    if let Some(change) = rejected {
        messages
            .push(format!("the saved files are invalid; revision {} stays in force", change.base));
    }
    let error = inputs.definition_errors.values().next().or_else(|| rejected?.errors.first())?;
    Some(Problem::new(messages.join("; "), format!("{error}; docs/runbook/GOAL_INVALID.md")))
}

/// Reports a valid change that waits for confirmation.
pub(super) fn goals_pending(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let change = inputs.pending_change.filter(|change| change.errors.is_empty())?;
    let message = format!("a saved change waits for confirmation: {}", change.summary);
    Some(Problem::new(message, "review and apply it with trued goal approve, or undo the edit"))
}

/// Reports overrides that have no effect, usually because the goal's file has changed since.
pub(super) fn invalid_overrides(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let message = format_list_with(inputs.invalid_overrides, MAX_NAMES, "; ");
    let hint = "the override has no effect: fix or remove it (trued goal set NAME --unset KEY)";
    (!message.is_empty()).then(|| Problem::new(message, hint))
}

/// Builds a hint from the error, the command that shows details and the runbook page.
fn stale_hint(status: &GoalStatus) -> String {
    let error = status.error.as_ref().map_or_else(String::new, |error| format!("{error}; "));
    format!("{error}trued goal show {}; docs/runbook/GOAL_STALE.md", status.goal)
}
