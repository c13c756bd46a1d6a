//! The background scan, which verifies once a day that the candidate set is complete.
//!
//! It runs the goals on one batch of repositories at a time, apart from their evaluations, and
//! writes no findings. A repository with a violation becomes a candidate, so that the goal's next
//! evaluation reports it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::reconcile::candidates::background_scan::{self, MAX_DRIFT, ScanBatch};
use trued_db::reconcile::candidates::populations;
use trued_db::{Database, Result};
use trued_goals::Goal;
use trued_goals::session::GoalEvaluator;
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_runtime::periodic::Ticker;
use trued_runtime::telemetry::with_causes;

use crate::ControllerContext;
use crate::lease::LeaderLease;
use crate::metrics::add;

/// Time after which another controller takes over from a dead one.
const LEASE_TTL: Duration = Duration::from_mins(1);
/// How often in one interval the scan checks whether a batch is due.
const POLLS_PER_INTERVAL: u32 = 12;
/// Most batches in one interval while the scan hurries.
const MAX_BATCHES_PER_INTERVAL: u32 = 120;
/// The scan rests at least this many times as long as it has worked.
const REST_FACTOR: u32 = 9;
/// Limit for one goal on one batch.
const GOAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Scans until stopped.
pub(crate) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let settings = shared.settings.background_scan;
    let mut lease =
        LeaderLease::new(&shared.database, "background-scan", &shared.holder, LEASE_TTL);
    let scan = async {
        let poll = settings.interval / POLLS_PER_INTERVAL;
        let mut rest = poll;
        let mut failing = FailingGoals::default();
        let mut ticker = Ticker::immediate(&stop);
        while ticker.tick(rest).await {
            rest = poll;
            if settings.batch_size == 0 || !lease.ensure_held().await {
                continue;
            }
            let start = Instant::now();
            match lease.run_while_held(scan_if_due(&shared, &mut failing)).await {
                Some(Ok(true)) => rest = settings.interval / MAX_BATCHES_PER_INTERVAL,
                Some(Ok(false)) | None => {}
                Some(Err(error)) => {
                    tracing::warn!(
                        error = with_causes(&error),
                        "a batch of the background scan failed"
                    );
                }
            }
            rest = rest.max(start.elapsed() * REST_FACTOR);
        }
    };
    stop.run_until_cancelled(scan).await;
    lease.release().await;
}

/// The goals that failed on the previous batch or on the current one.
#[derive(Default)]
struct FailingGoals(BTreeSet<String>);

impl FailingGoals {
    /// Only a new failure repeats a batch, so that a broken goal cannot stall the scan.
    fn should_retry(&mut self, failed: BTreeSet<String>) -> bool {
        if failed.is_subset(&self.0) {
            self.0 = failed;
            return false;
        }
        self.0.extend(failed);
        true
    }
}

/// Scans the next batch, and returns whether the scan moved on. The first batch of a pass also
/// recounts the populations.
async fn scan_if_due(shared: &ControllerContext, failing: &mut FailingGoals) -> Result<bool> {
    let db = &shared.database;
    let settings = shared.settings.background_scan;
    let next = background_scan::start_batch(db, settings.batch_size, settings.interval).await?;
    let Some(batch) = next else { return Ok(false) };
    report_corrections(shared, batch.corrected, "repositories", Some(batch));

    let definitions = shared.definitions.refresh().await?;
    let (builtin, operator): (Vec<&Goal>, Vec<&Goal>) = definitions
        .goals
        .values()
        .map(Arc::<Goal>::as_ref)
        .partition(|goal| definitions.is_shipped(&goal.name));
    let checked = check_batch(db, &shared.source, &builtin, &operator, batch).await?;
    add(&shared.metrics.drift, checked.added);
    if failing.should_retry(checked.failed) {
        return Ok(false);
    }
    background_scan::finish_batch(db, batch).await?;

    if batch.after == 0 {
        let mismatches = populations::find_mismatches(db).await?;
        let corrected = populations::correct_all(db, &mismatches).await?;
        report_corrections(shared, corrected, "the fleet", None);
    }
    Ok(true)
}

/// The result of [`check_batch`].
#[derive(Debug)]
pub struct CheckedBatch {
    /// Number of new candidates.
    pub added: u64,
    /// The goals that failed. They keep their findings.
    pub failed: BTreeSet<String>,
}

/// Makes candidates of the batch's repositories whose violations the goals would miss.
pub async fn check_batch(
    db: &Database,
    evaluator: &GoalEvaluator,
    builtin: &[&Goal],
    operator: &[&Goal],
    batch: ScanBatch,
) -> Result<CheckedBatch> {
    let mut failed = BTreeSet::new();
    let builtin = find_missed(evaluator, builtin, batch, &mut failed).await;
    let operator = find_missed(evaluator, operator, batch, &mut failed).await;
    let added = background_scan::record_drift(db, batch, &builtin, &operator).await?;
    Ok(CheckedBatch { added, failed })
}

async fn find_missed(
    evaluator: &GoalEvaluator,
    goals: &[&Goal],
    batch: ScanBatch,
    failed: &mut BTreeSet<String>,
) -> Vec<RepositoryId> {
    let mut missed = Vec::new();
    for goal in goals {
        let Some(mut goal) = goal.outside_candidates(batch.after, batch.until) else { continue };
        goal.timeout = goal.timeout.min(GOAL_TIMEOUT);
        let violations = match evaluator.collect(&goal, MAX_DRIFT.into()).await {
            Ok((violations, _)) => violations,
            Err(error) => {
                tracing::warn!(goal.name, %error, "a goal failed in the background scan");
                failed.insert(goal.name.clone());
                continue;
            }
        };
        let Some(example) = violations.first().map(|row| &row.subject) else { continue };
        let found = violations.len() as u64;
        tracing::warn!(
            target: "trued::event",
            kind = "background_scan.drift", goal = goal.name, found, example = %example,
            "{} of {} found outside the candidates, including {example}: if a healthy \
             repository can violate the goal, it must read repository_redundancy",
            format_count(found, "violation"), goal.name,
        );
        missed.extend(violations.iter().filter_map(|row| row.subject.repository()));
    }
    missed
}

fn report_corrections(
    shared: &ControllerContext,
    corrected: i64,
    scope: &str,
    scanned: Option<ScanBatch>,
) {
    if corrected == 0 {
        return;
    }
    add(&shared.metrics.drift, corrected.unsigned_abs());
    tracing::warn!(
        target: "trued::event",
        kind = "background_scan.corrected", corrected,
        after = scanned.map(|batch| batch.after), until = scanned.map(|batch| batch.until),
        "corrected {} of {scope}", format_count(corrected, "count"),
    );
}

#[cfg(test)]
mod tests {
    use super::FailingGoals;

    #[test]
    fn only_a_new_failure_repeats_a_batch() {
        let mut failing = FailingGoals::default();
        for (goal, retry) in [("a", true), ("a", false), ("b", true), ("a", false), ("b", true)] {
            assert_eq!(failing.should_retry([goal.to_owned()].into()), retry);
        }
    }
}
