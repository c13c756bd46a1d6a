//! Detects truncated goal files by comparing them with the previous version.

use super::{Goal, GoalError, lint};
use crate::sqlstate::{self, SYNTAX};

/// Rejects a valid definition that has lost the previous version's ending. Without its `WHERE`
/// clause it would return everything.
pub(super) fn reject_truncated(result: Result<Goal, GoalError>, previous: Option<&Goal>) -> Result<Goal, GoalError> {
    match (result, previous) {
        (Ok(goal), Some(previous)) if is_truncated(&goal, previous) => {
            let problem = "the final semicolon is missing: the file may be truncated";
            let message = sqlstate::said(problem, SYNTAX, "end it with a semicolon");
            Err(GoalError { message: goal.format_error(goal.text.len(), message), is_definition_error: true, timed_out: false })
        }
        (result, _) => result,
    }
}

fn is_truncated(goal: &Goal, previous: &Goal) -> bool {
    let ends = |goal: &Goal| goal.text.trim_end().ends_with(';');
    let is_cut = || previous.text.starts_with(&*goal.text) || lint::has_unused_param(goal);
    ends(previous) && !ends(goal) && is_cut()
}
