//! Combines a goal's stored status with its pause and with the errors in its file.

use crate::error::AdminError;
use crate::state::Admin;
use trued_api_types::{GoalPause, GoalSummary, RunningVersion};
use trued_db::goals;
use trued_db::pauses::Pause;
use trued_goals::Goal;
use trued_goals::library::GoalEntry;
use trued_model::goal::{GoalState, GoalStatus, NO_DATA_CODE};

/// Builds a goal's summary from its status, its pause and its running version, if any.
pub(crate) fn goal_summary(
    status: GoalStatus,
    pauses: &[Pause],
    running_goal: Option<&Goal>,
) -> GoalSummary {
    GoalSummary {
        paused: find_pause(pauses, &status.goal, running_goal),
        health: running_goal.and_then(|goal| goal.health),
        no_version: status.file_error.is_some() && status.digest.is_none(),
        file_error: status.file_error.clone(),
        name: status.goal,
        state: status.state,
        findings: status.findings,
        is_lower_bound: status.is_lower_bound,
        evaluated_at: status.evaluated_at,
        duration_ms: status.duration_ms,
        error: status.error.or(status.file_error),
    }
}

/// Returns the goal's pause, if any. `running_goal` determines whether it has any effect.
pub(crate) fn find_pause(
    pauses: &[Pause],
    goal: &str,
    running_goal: Option<&Goal>,
) -> Option<GoalPause> {
    let pause = pauses.iter().find(|pause| pause.goal() == Some(goal))?;
    Some(GoalPause {
        by: pause.actor.clone(),
        reason: pause.reason.clone(),
        until: pause.until,
        since: pause.at,
        no_effect: running_goal.is_some_and(|goal| goal.repair.is_none()),
    })
}

/// Overlays this process's current file errors on the stored goal states, which controllers update
/// slightly later.
pub(crate) fn with_file_errors(
    mut states: Vec<GoalStatus>,
    entries: &[GoalEntry],
) -> Vec<GoalStatus> {
    for entry in entries {
        let Some(error) = &entry.error else { continue };
        match states.iter_mut().find(|status| status.goal == entry.name) {
            Some(known) => known.file_error = Some(latest_file_error(known, error)),
            // For a goal that ran and was then removed, the database is authoritative.
            None if entry.running.is_none() => {
                states.push(GoalStatus::invalid_file(&entry.name, error));
            }
            None => {}
        }
    }
    states.sort_by(|left, right| left.goal.cmp(&right.goal));
    states
}

/// Returns the running version if it differs from the file on disk.
pub(crate) fn other_version(status: &GoalStatus, entry: &GoalEntry) -> Option<RunningVersion> {
    let loaded_digest = &entry.running.as_ref()?.digest;
    let other = |digest: &str, cause| RunningVersion {
        digest: digest.to_owned(),
        since: status.rolled_back_at,
        reason: cause,
        shown: digest == loaded_digest,
        without_file: entry.file_missing,
    };
    let has_reported_error =
        entry.error.is_some() || status.rolled_back_digest.as_ref() == Some(loaded_digest);
    match (&status.digest, &entry.error) {
        (Some(running_digest), _) if running_digest != loaded_digest => {
            let cause = match &status.file_error {
                Some(error) if has_reported_error => {
                    latest_file_error(status, entry.error.as_ref().unwrap_or(error))
                }
                _ => "controllers load an edit within seconds".to_owned(),
            };
            Some(other(running_digest, cause))
        }
        // The controller polls the files more often than the API does.
        (_, Some(cause)) => Some(other(loaded_digest, latest_file_error(status, cause))),
        _ => None,
    }
}

/// Like [`other_version`], but loads the goal's status first.
pub(crate) async fn other_version_of(
    admin: &Admin,
    entry: &GoalEntry,
) -> Result<Option<RunningVersion>, AdminError> {
    let known =
        goals::states(&admin.db).await?.into_iter().find(|status| status.goal == entry.name);
    // A new goal may get a bad edit before any controller has loaded it.
    let status = known.unwrap_or_else(|| GoalStatus::new(&entry.name));
    Ok(other_version(&status, entry))
}

/// Picks the file error to report. This process's error is usually the newer one, but only
/// controllers know about an edit that never finished an evaluation.
fn latest_file_error(status: &GoalStatus, error: &str) -> String {
    match &status.file_error {
        Some(stored) if status.rolled_back_digest.is_some() => stored.clone(),
        _ => error.to_owned(),
    }
}

/// Whether the last evaluation failed because the goal's population was empty.
pub(crate) fn has_no_data(status: &GoalStatus) -> bool {
    status.state == GoalState::Unknown
        && status.error.as_deref().is_some_and(|error| error.contains(NO_DATA_CODE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn falls_back_to_file_error() {
        let status =
            GoalStatus { file_error: Some("goals/a.sql:7:12: no".into()), ..GoalStatus::new("a") };
        assert_eq!(goal_summary(status, &[], None).error.as_deref(), Some("goals/a.sql:7:12: no"));
    }
}
