//! Operator cancellation of attempts, and postponement of their findings.
use super::completion::{FindingTransition, archive, now};
use crate::findings::{ActionContext, audit_and_commit};
use crate::transaction::{Tx, retrying, within};
use crate::values::Ids;
use crate::{Database, SqlContext, Result};
use trued_model::Millis;
use trued_model::attempt::AttemptState;
use trued_model::finding::Deferral;
use trued_model::id::{AttemptId, FindingId};
use sqlx::types::Json;

/// Cancels the live attempts of these findings and postpones the findings for `wait`. Workers
/// notice at their next lease renewal. Skips findings that are stuck, held or awaiting
/// re-evaluation. Returns the number of findings affected.
///
/// # Errors
/// Fails on a database error.
pub async fn cancel_and_postpone(db: &Database, findings: &[FindingId], wait: Millis, actor: ActionContext<'_>) -> Result<u64> {
    let ids = Ids(findings.iter().map(|id| id.0).collect());
    retrying!(try_cancel_and_postpone(db, &ids, wait, actor).await)
}

async fn try_cancel_and_postpone(db: &Database, ids: &Ids, wait: Millis, actor: ActionContext<'_>) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let mut live_attempts = lock_by_findings(&mut tx, ids).await?;
    let now = now(&mut tx).await?;
    let until = now.saturating_add(wait);
    let paused = Deferral::Paused { by: actor.who.to_owned(), until: Some(until), reason: actor.reason.to_owned() };
    let attempts = Ids(live_attempts.iter().map(|(attempt, _)| *attempt).collect());
    let message = format!("cancelled by {}: {}", actor.who, actor.reason);
    let next = FindingTransition::waiting(paused.clone(), wait);
    archive(&mut tx, &attempts, AttemptState::Cancelled, &message, 0, &next, now).await?;
    let mut affected: Vec<i64> = live_attempts.drain(..).map(|(_, finding)| finding).collect();
    affected.extend(postpone_findings(&mut tx, ids, &paused, until, &affected).await?);
    audit_and_commit(tx, actor, "backlog.cancel", &affected).await
}

/// Locks the live attempts of these findings and returns `(attempt ID, finding ID)` pairs.
async fn lock_by_findings(tx: &mut Tx, ids: &Ids) -> Result<Vec<(i64, i64)>> {
    let sql = tx.engine().sql(
        "/* attempts::lock_by_findings, sqlite */ SELECT id, finding_id FROM attempts \
          WHERE finding_id IN (SELECT value FROM json_each($1))",
        "/* attempts::lock_by_findings, postgres */ SELECT id, finding_id FROM attempts WHERE finding_id = ANY($1) \
          ORDER BY id FOR UPDATE",
    );
    within!(tx, c => sqlx::query_as(sql).bind(ids).fetch_all(c).await)
        .sql_context("locking the attempts of findings")
}

async fn postpone_findings(
    tx: &mut Tx,
    ids: &Ids,
    paused: &Deferral,
    until: Millis,
    excluded: &[i64],
) -> Result<Vec<i64>> {
    let sql = tx.engine().sql(
        "/* attempts::put_off, sqlite */ UPDATE findings SET state = 'waiting', deferral = $2, next_at = $3 \
          WHERE id IN (SELECT value FROM json_each($1)) AND id NOT IN (SELECT value FROM json_each($4)) \
            AND state IN ('ready', 'waiting') AND repair IS NOT NULL AND repaired_at IS NULL AND ripe_at IS NULL \
         RETURNING id",
        "/* attempts::put_off, postgres */ UPDATE findings SET state = 'waiting', deferral = $2, next_at = $3 \
          WHERE id = ANY($1) AND id <> ALL($4) \
            AND state IN ('ready', 'waiting') AND repair IS NOT NULL AND repaired_at IS NULL AND ripe_at IS NULL \
         RETURNING id",
    );
    within!(tx, c => sqlx::query_scalar(sql)
        .bind(ids).bind(Json(paused)).bind(until).bind(Ids(excluded.to_vec())).fetch_all(c).await)
    .sql_context("postponing findings")
}

/// Cancels one live attempt and postpones its finding for `wait`. Returns `false` if the attempt
/// had already ended.
///
/// # Errors
/// Fails on a database error.
pub async fn cancel_one(db: &Database, id: AttemptId, wait: Millis, actor: ActionContext<'_>) -> Result<bool> {
    retrying!(try_cancel_one(db, id, wait, actor).await)
}

async fn try_cancel_one(db: &Database, id: AttemptId, wait: Millis, actor: ActionContext<'_>) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let sql = tx.engine().sql(
        "/* attempts::lock_one, sqlite */ SELECT finding_id FROM attempts WHERE id = $1",
        "/* attempts::lock_one, postgres */ SELECT finding_id FROM attempts WHERE id = $1 FOR UPDATE",
    );
    let finding: Option<i64> =
        within!(&mut tx, c => sqlx::query_scalar(sql).bind(id).fetch_optional(c).await)
            .sql_context("cancelling an attempt")?;
    let Some(finding) = finding else { return Ok(false) };
    let now = now(&mut tx).await?;
    let until = Some(now.saturating_add(wait));
    let paused = Deferral::Paused { by: actor.who.to_owned(), until, reason: actor.reason.to_owned() };
    let message = format!("cancelled by {}: {}", actor.who, actor.reason);
    let next = FindingTransition::waiting(paused, wait);
    archive(&mut tx, &Ids(vec![id.0]), AttemptState::Cancelled, &message, 0, &next, now).await?;
    audit_and_commit(tx, actor, "attempt.cancel", &[finding]).await.map(|count| count > 0)
}
