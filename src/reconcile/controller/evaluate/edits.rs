//! Handles goal edits that have not completed an evaluation yet: when to evaluate them, and when to
//! roll back to the previous version.
//!
//! A timeout alone does not prove that an edit is bad, because the database may be slow. The
//! previous version is therefore run as a baseline on the same database, discarding its rows. If it
//! also times out or is much slower than usual, the result is inconclusive and the edit is retried.
//! This module writes nothing.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use trued_db::goals;
use trued_goals::Goal;
use trued_goals::session::GoalError;
use trued_model::Timestamp;
use trued_model::goal::GoalStatus;

use super::registry::GoalVersion;
use crate::ControllerContext;

/// Retry interval for an edit with an inconclusive result, regardless of its schedule.
const RETRY_INTERVAL: Duration = Duration::from_mins(5);
/// Factor by which the previous version may exceed its usual duration.
const SLOWDOWN_FACTOR: u32 = 2;
/// Additional allowance for the previous version. Smaller differences are noise from machine load.
const NOISE_MARGIN: Duration = Duration::from_millis(200);
/// Number of past evaluations from which the usual duration is computed.
const BASELINE_SAMPLES: i64 = 21;

/// Measurements taken after an edit timed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EditTimings {
    /// Median duration of earlier successful evaluations, if there are any.
    pub(crate) usual: Option<Duration>,
    /// Current duration of the previous version, or `None` if it also failed to finish.
    pub(crate) previous: Option<Duration>,
    /// Whether the edit timed out again when retried. `None` if it was not retried or failed in
    /// another way.
    pub(crate) timed_out_again: Option<bool>,
    /// Whether backpressure (the `sql` breaker) is active, meaning that the database is slow in
    /// general.
    pub(crate) under_backpressure: bool,
}

/// Decision on an edit that timed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EditDecision {
    /// The edit is too slow, so the previous version stays active.
    RollBack,
    /// The edit completes; the timeout was transient.
    Completes,
    /// The database is too slow to decide.
    Inconclusive,
}

/// Derives the decision from the measurements.
pub(crate) fn decide(timings: &EditTimings) -> EditDecision {
    if !baseline_is_normal(timings) {
        return EditDecision::Inconclusive;
    }
    match timings.timed_out_again {
        Some(true) => EditDecision::RollBack,
        Some(false) => EditDecision::Completes,
        None => EditDecision::Inconclusive,
    }
}

/// Whether the previous version runs about as fast as usual.
fn baseline_is_normal(timings: &EditTimings) -> bool {
    let is_normal = |elapsed: Duration| {
        timings.usual.is_none_or(|usual| elapsed <= usual * SLOWDOWN_FACTOR + NOISE_MARGIN)
    };
    !timings.under_backpressure && timings.previous.is_some_and(is_normal)
}

/// Compares an edit that timed out with the previous version. Takes at most two goal timeouts.
pub(crate) async fn compare_with_previous(
    shared: &ControllerContext,
    edit: &Goal,
    previous: &Goal,
) -> EditDecision {
    let under_backpressure = || shared.rate() < crate::backpressure::FULL_RATE;
    let usual = match median_duration(shared, &edit.name).await {
        Ok(usual) => usual,
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, edit.name, "cannot read the usual duration of an edited goal");
            return EditDecision::Inconclusive;
        }
    };
    // Without this baseline, the timeout is not blamed on the edit.
    let elapsed = time_query(shared, previous).await.ok();
    let mut timings = EditTimings {
        usual,
        previous: elapsed,
        timed_out_again: None,
        under_backpressure: under_backpressure(),
    };
    if baseline_is_normal(&timings) {
        // Retry after the baseline, so that a brief database stall is not blamed on the edit.
        timings.timed_out_again = match time_query(shared, edit).await {
            Ok(_) => Some(false),
            Err(problem) => problem.timed_out.then_some(true),
        };
        timings.under_backpressure |= under_backpressure();
    }

    let decision = decide(&timings);
    tracing::info!(
        edit.name,
        ?timings,
        ?decision,
        "goal edit timed out; compared it with the previous version"
    );
    decision
}

/// Returns the median duration of recent successful evaluations.
async fn median_duration(
    shared: &ControllerContext,
    goal: &str,
) -> trued_db::Result<Option<Duration>> {
    let rows =
        goals::evaluation_history(&shared.database, goal, i64::MAX, BASELINE_SAMPLES).await?;
    let mut elapsed: Vec<_> =
        rows.iter().filter(|row| row.error.is_none()).map(|row| row.duration_ms).collect();
    elapsed.sort_unstable();
    Ok(elapsed.get(elapsed.len() / 2).map(|median| median.to_duration()))
}

/// Times a goal's query, discarding its rows.
async fn time_query(shared: &ControllerContext, goal: &Goal) -> Result<Duration, GoalError> {
    let (rows, mut batches) = mpsc::channel(1);
    let evaluator = shared.evaluator();
    let start = Instant::now();
    let discard = async { while batches.recv().await.is_some() {} };
    let (result, ()) = tokio::join!(Box::pin(evaluator.evaluate_all(goal, rows)), discard);
    result.map(|_| start.elapsed())
}

/// Digest of the goal version that ran last, and the time at which it finished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LastRun {
    pub(crate) digest: String,
    pub(crate) at: Timestamp,
}

/// Returns when a changed goal should run ahead of its schedule: immediately after the change, then
/// periodically while a fallback version exists and the edit has not completed.
pub(crate) fn early_run_at(
    version: &GoalVersion,
    status: Option<&GoalStatus>,
    last_run: Option<&LastRun>,
    now: Timestamp,
) -> Option<Timestamp> {
    let completed = status.and_then(|status| status.completed_digest.as_ref());
    if completed == Some(&version.goal.digest) {
        return None;
    }
    match last_run {
        None => completed.is_some().then_some(now),
        Some(last_run) if last_run.digest != version.goal.digest => Some(now),
        Some(last_run) => version.fallback.is_some().then_some(last_run.at + RETRY_INTERVAL),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::at;
    use std::path::Path;
    use std::sync::Arc;
    use trued_goals::SqlEngine;

    const TIMINGS: EditTimings = EditTimings {
        usual: Some(Duration::from_secs(3)),
        previous: Some(Duration::from_secs(4)),
        timed_out_again: Some(true),
        under_backpressure: false,
    };

    #[test]
    fn rolls_back_only_if_baseline_is_normal() {
        assert_eq!(decide(&TIMINGS), EditDecision::RollBack);
        assert_eq!(decide(&EditTimings { usual: None, ..TIMINGS }), EditDecision::RollBack);
        assert_eq!(
            decide(&EditTimings { timed_out_again: Some(false), ..TIMINGS }),
            EditDecision::Completes
        );
        let slow = [
            EditTimings { previous: None, ..TIMINGS },
            EditTimings { previous: Some(Duration::from_secs(9)), ..TIMINGS },
            EditTimings { under_backpressure: true, ..TIMINGS },
            EditTimings { usual: None, previous: None, ..TIMINGS },
            EditTimings { timed_out_again: None, ..TIMINGS },
        ];
        for timings in slow {
            assert_eq!(decide(&timings), EditDecision::Inconclusive, "{timings:?}");
        }
        let tiny = EditTimings {
            usual: Some(Duration::ZERO),
            previous: Some(Duration::from_millis(90)),
            ..TIMINGS
        };
        assert_eq!(decide(&tiny), EditDecision::RollBack, "small differences are noise");
    }

    fn version(text: &str, has_previous: bool) -> GoalVersion {
        let text =
            format!("-- goal: x\n-- summary: {text}.\n-- subject: key\n--\nSELECT 'a' AS key\n");
        let goal = Arc::new(Goal::parse(Path::new("x.sql"), &text, SqlEngine::Sqlite).unwrap());
        GoalVersion { fallback: has_previous.then(|| Arc::clone(&goal)), goal }
    }

    #[test]
    fn unproven_edit_runs_immediately_and_retries() {
        let old = version("Old", false);
        let edit = version("Edit", true);
        let status = |completed: &GoalVersion| GoalStatus {
            completed_digest: Some(completed.goal.digest.clone()),
            ..GoalStatus::new("x")
        };
        let last_run =
            |version: &GoalVersion| LastRun { digest: version.goal.digest.clone(), at: at(1_000) };
        assert_eq!(
            early_run_at(&old, Some(&status(&old)), Some(&last_run(&old)), at(5_000)),
            None,
            "follows its schedule"
        );
        assert_eq!(
            early_run_at(&edit, Some(&status(&old)), Some(&last_run(&old)), at(5_000)),
            Some(at(5_000))
        );
        assert_eq!(
            early_run_at(&edit, Some(&status(&old)), None, at(5_000)),
            Some(at(5_000)),
            "edited while no controller ran"
        );
        assert_eq!(
            early_run_at(&edit, Some(&status(&old)), Some(&last_run(&edit)), at(5_000)),
            Some(at(1_000) + RETRY_INTERVAL)
        );
        assert_eq!(
            early_run_at(&old, None, Some(&last_run(&old)), at(5_000)),
            None,
            "a new goal that fails"
        );
        assert_eq!(
            early_run_at(&version("Mended", false), None, Some(&last_run(&old)), at(5_000)),
            Some(at(5_000))
        );
        assert_eq!(
            early_run_at(&old, None, None, at(5_000)),
            None,
            "a goal that was never evaluated is already due"
        );
        assert_eq!(
            early_run_at(&old, Some(&status(&old)), Some(&last_run(&edit)), at(5_000)),
            None,
            "the previous version stays active"
        );
    }
}
