//! Batched completion of successful attempts on PostgreSQL.
//!
//! One statement deletes the attempts, updates their findings, releases write locks and writes
//! history, for all attempts that finished during the previous commit. The general path takes six
//! statements and eight round trips per attempt, and is used for the rarer outcomes.
use crate::postgres::PostgresBackend;
use crate::values::{Ids, Strings};
use crate::{SqlContext, Result};
use trued_model::finding::{Deferral, FindingState};
use trued_model::id::AttemptId;
use sqlx::types::Json;
use std::collections::BTreeSet;

/// A successful attempt that has yet to be recorded.
#[derive(Debug, Clone)]
pub(crate) struct SucceededAttempt {
    pub(super) id: AttemptId,
    pub(super) epoch: i64,
    pub(super) message: String,
    pub(super) bytes: i64,
}

/// Records an attempt as succeeded; its finding then waits for the next evaluation. Returns `false`
/// if the attempt is not running under this epoch.
pub(super) async fn succeed(server: &PostgresBackend, attempt: &SucceededAttempt) -> Result<bool> {
    let write_batch = |batch: Vec<SucceededAttempt>| async move {
        // An attempt that was requeued and claimed again may appear under both epochs. Fall back to
        // individual writes.
        if batch.iter().map(|attempt| attempt.id).collect::<BTreeSet<_>>().len() < batch.len() {
            return None;
        }
        let recorded = record_batch(server, &batch).await.ok()?;
        Some(batch.iter().map(|attempt| recorded.contains(&(attempt.id, attempt.epoch))).collect())
    };
    match server.success_batcher().write(attempt.clone(), write_batch).await {
        Some(true) => Ok(true),
        // The batch may have failed because of another entry, or may have committed without
        // reporting a result.
        None => Ok(record_batch(server, std::slice::from_ref(attempt)).await?.contains(&(attempt.id, attempt.epoch))),
        Some(false) => Ok(false),
    }
}

/// Completes the attempts that are still running under their epochs and returns them. Attempt IDs
/// must be unique.
async fn record_batch(server: &PostgresBackend, batch: &[SucceededAttempt]) -> Result<BTreeSet<(AttemptId, i64)>> {
    let ids = Ids(batch.iter().map(|attempt| attempt.id.0).collect());
    let epochs = Ids(batch.iter().map(|attempt| attempt.epoch).collect());
    let bytes = Ids(batch.iter().map(|attempt| attempt.bytes).collect());
    let messages = Strings(batch.iter().map(|attempt| attempt.message.clone()).collect());
    let handle = server.pool_handle();
    // Forces lookups by ID regardless of planner estimates. Reads only the repositories whose
    // attempts requested a write lock.
    let recorded = handle.run(async {
        sqlx::query_as(
            "/* attempts::succeed, postgres */ WITH at AS MATERIALIZED (SELECT now FROM clock), \
             ended AS (DELETE FROM attempts a WHERE a.id = ANY($1) AND a.state || '' = 'running' \
                                                AND a.epoch = ($2::BIGINT[])[array_position($1, a.id)] \
                       RETURNING *, array_position($1, a.id) AS place), \
             moved AS (UPDATE findings f SET state = $5, deferral = $6, next_at = at.now, repaired_at = at.now FROM at \
                        WHERE f.id = ANY (ARRAY(SELECT finding_id FROM ended)) AND f.state = 'running'), \
             unlocked AS (UPDATE repositories p SET write_lock_until = NULL, write_lock_reason = NULL, \
                                 write_lock_attempt = NULL \
                           WHERE p.id = ANY (ARRAY(SELECT repository_id FROM ended WHERE plan->>'write_lock' = 'true')) \
                             AND p.write_lock_attempt = ANY (ARRAY(SELECT id FROM ended))) \
             INSERT INTO attempt_history (id, finding_id, goal, subject, repository_id, repair, step, number, outcome, \
                    plan, source_id, destination_id, bytes, epoch, worker, queued_at, started_at, finished_at, message) \
             SELECT e.id, e.finding_id, e.goal, e.subject, e.repository_id, e.repair, e.step, e.number, 'succeeded', e.plan, \
                    e.source_id, e.destination_id, ($3::BIGINT[])[e.place], e.epoch, e.worker, e.queued_at, e.started_at, \
                    at.now, ($4::TEXT[])[e.place] \
               FROM at, ended e RETURNING id, epoch",
        )
        .bind(&ids)
        .bind(&epochs)
        .bind(&bytes)
        .bind(&messages)
        .bind(FindingState::Waiting.as_str())
        .bind(Json(Deferral::CoolingDown { until: None }))
        .fetch_all(handle.pool())
        .await
    });
    Ok(recorded.await.sql_context("finishing attempts")?.into_iter().collect())
}
