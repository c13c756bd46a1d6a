//! Background scan that verifies the candidate set is complete. Advances the batch, checks a goal's
//! findings in it for drift, and recounts the populations.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trued_db::reconcile::candidates::background_scan::{self, ScanBatch};
use trued_db::reconcile::candidates::populations;
use trued_goals::Goal;
use trued_goals::schedule::schedule_period;
use trued_model::finding::Subject;
use trued_model::humanize::format_count;
use trued_model::id::EvaluationId;

use crate::ControllerContext;
use crate::metrics::add;

/// Maximum violations of one evaluation to recheck. Only widespread drift exceeds this.
const MAX_RECHECKS: i64 = 100;

/// Limit for the drift check, which delays the goal's next evaluation.
const DRIFT_CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Advances to the next batch when it is due and reports corrected counters. A failure is retried
/// at the next refresh.
pub(crate) async fn advance(shared: &ControllerContext) {
    let size = shared.settings.background_scan.batch_size;
    // A batch must last until every goal on the default schedule has seen it.
    let schedule = shared.settings.goals.schedule.as_ref();
    let period = schedule
        .map_or(Duration::ZERO, |schedule| schedule_period(schedule, shared.now()))
        .max(shared.settings.background_scan.interval);
    if size == 0 {
        return;
    }
    match background_scan::advance(&shared.database, size, period).await {
        Ok(None) => {}
        Ok(Some(batch)) => {
            report_corrections(shared, batch.corrected, "repositories", Some(batch));
            if batch.after == 0 {
                shared.scan_pass_started.notify_one();
            }
        }
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, "failed to advance the background scan");
        }
    }
}

/// Recounts the populations each time this controller starts a scan pass, until stopped. Runs
/// separately because it would delay goals by minutes. A failure is retried on the next pass.
pub(crate) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let db = &shared.database;
    let recount = async || {
        shared.scan_pass_started.notified().await;
        populations::correct_all(db, &populations::find_mismatches(db).await?).await
    };
    while let Some(result) = stop.run_until_cancelled(recount()).await {
        match result {
            Ok(corrected) => report_corrections(&shared, corrected, "the fleet", None),
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "background scan failed to count populations");
            }
        }
    }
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

/// Reports findings opened by `evaluation` that the candidate set alone would have missed.
pub(crate) async fn check_drift(shared: &ControllerContext, goal: &Goal, evaluation: EvaluationId) {
    let Ok(result) =
        tokio::time::timeout(DRIFT_CHECK_TIMEOUT, find_drift(shared, goal, evaluation)).await
    else {
        tracing::warn!(goal.name, "drift check timed out; skipping it for this evaluation");
        return;
    };
    match result {
        Ok(None) => {}
        Ok(Some(Drift { found, example })) => {
            add(&shared.metrics.drift, found);
            tracing::warn!(
                target: "trued::event",
                kind = "background_scan.drift", goal = goal.name, found, example = %example,
                "{} of {} found outside the candidates, including {example}: if a healthy \
                 repository can violate the goal, it must read repository_redundancy",
                format_count(found, "violation"), goal.name,
            );
        }
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, goal.name, "drift check failed");
        }
    }
}

/// Violations that the candidate set missed.
struct Drift {
    found: u64,
    example: Subject,
}

/// Rechecks each missed violation, to exclude those fixed in the meantime.
async fn find_drift(
    shared: &ControllerContext,
    goal: &Goal,
    evaluation: EvaluationId,
) -> trued_db::Result<Option<Drift>> {
    let db = &shared.database;
    let batch = background_scan::current_batch(db).await?;
    let skips_single_fault = goal.reads("single_fault") || goal.reads("surplus_replicas");
    let missed = background_scan::missed_subjects(
        db,
        &goal.name,
        evaluation,
        batch,
        skips_single_fault,
        MAX_RECHECKS,
    )
    .await?;

    let mut confirmed = Vec::with_capacity(missed.len());
    for subject in missed {
        // As elsewhere, a failed recheck means that the violation still applies.
        if shared.source.recheck(goal, &subject).await.unwrap_or(true) {
            confirmed.push(subject);
        }
    }

    let ids: Vec<i64> =
        confirmed.iter().filter_map(|subject| subject.repository().map(|id| id.0)).collect();
    let Some(example) = confirmed.into_iter().next() else { return Ok(None) };
    background_scan::record_drift(db, &ids).await?;
    Ok(Some(Drift { found: ids.len() as u64, example }))
}
