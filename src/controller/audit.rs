//! The audit that the suspects miss nothing: the next slice, what a goal found in it, and the populations.

use super::metrics::add;
use super::{Shared, millis};
use crate::database::suspects::audit::{self, Slice};
use crate::database::suspects::populations;
use crate::goal::Goal;
use crate::model::amount::counted;
use crate::model::finding::Subject;
use crate::model::id::EvaluationId;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Exceptions of one evaluation that are asked about again; there are more than these only where much is wrong.
const EXAMINED: i64 = 100;

/// Limit for the drift check, which delays the goal's next evaluation.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(15);

/// Goes on to the next slice when it is time, and says what was mended there. What fails is tried with the next
/// refresh.
pub(super) async fn rotate(shared: &Shared) {
    let (size, period) = (shared.settings.audit_slice, millis(shared.settings.audit_period));
    if size == 0 {
        return;
    }
    match audit::rotate(&shared.database, size, period).await {
        Ok(None) => {}
        Ok(Some(slice)) => {
            mended(shared, slice.mended, "repositories", Some(slice));
            if slice.after == 0 {
                shared.pass_begun.notify_one();
            }
        }
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, "the audit of the suspects did not go on");
        }
    }
}

/// Counts the populations whenever this controller has begun a pass, until stopped. Beside the goals: they would wait
/// minutes for it. What fails is tried with the next pass.
pub(super) async fn run(shared: Arc<Shared>, stop: CancellationToken) {
    let db = &shared.database;
    let once = async || {
        shared.pass_begun.notified().await;
        populations::mend(db, &populations::count(db).await?).await
    };
    while let Some(done) = stop.run_until_cancelled(once()).await {
        match done {
            Ok(many) => mended(&shared, many, "the fleet", None),
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "the audit did not count the populations");
            }
        }
    }
}

fn mended(shared: &Shared, mended: i64, whose: &str, slice: Option<Slice>) {
    if mended == 0 {
        return;
    }
    add(&shared.metrics.drift, mended.unsigned_abs());
    tracing::warn!(
        target: "trued::event",
        kind = "audit.mended", mended, after = slice.map(|one| one.after), until = slice.map(|one| one.until),
        "{} of {whose}: wrong, and mended now", counted(mended, "count"),
    );
}

/// Says which findings that an evaluation opened the view of suspects would not have given.
pub(super) async fn examine(shared: &Shared, goal: &Goal, evaluation: EvaluationId) {
    let Ok(result) = tokio::time::timeout(EXAMINE_TIMEOUT, drift(shared, goal, evaluation)).await else {
        tracing::warn!(goal.name, "drift check timed out; skipping it for this evaluation");
        return;
    };
    match result {
        Ok(None) => {}
        Ok(Some((found, example))) => {
            add(&shared.metrics.drift, found);
            tracing::warn!(
                target: "trued::event",
                kind = "audit.drift", goal = goal.name, found, example = %example,
                "{} to {} found outside of its scope, {example} among them: is `scope: suspects` right?",
                counted(found, "exception"), goal.name,
            );
        }
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, goal.name, "what the audit found could not be examined");
        }
    }
}

/// How many there are, and one of them. Each is asked about again: one that was put right since is none.
async fn drift(
    shared: &Shared,
    goal: &Goal,
    evaluation: EvaluationId,
) -> crate::database::Result<Option<(u64, Subject)>> {
    let db = &shared.database;
    let slice = audit::slice(db).await?;
    let skips_slight = goal.query.words.iter().any(|word| word == "slight");
    let mut found = audit::missed(db, &goal.name, evaluation, slice, skips_slight, EXAMINED).await?;
    let mut holds = Vec::with_capacity(found.len());
    for subject in found.drain(..) {
        // One that cannot be asked about is taken to hold, as everywhere.
        if shared.source.recheck(goal, &subject).await.unwrap_or(true) {
            holds.push(subject);
        }
    }
    let ids: Vec<i64> = holds.iter().filter_map(|one| one.repository().map(|id| id.0)).collect();
    let Some(example) = holds.into_iter().next() else { return Ok(None) };
    audit::record(db, &ids).await?;
    Ok(Some((ids.len() as u64, example)))
}
