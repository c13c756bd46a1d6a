//! Opens findings for newly returned subjects.
//!
//! After a fileserver is lost, inserting its findings takes longer than computing them. If a flood
//! of findings could start immediately, the merge opens only the most urgent, and repairs begin
//! while a second transaction opens the rest (decision 0031). Circuit breakers and the goal's count
//! already reflect all rows, so the effect is that of a small `max-rows` for a few seconds.
use super::{RowCounts, MergeParams, incoming};
use crate::transaction::{Tx, within};
use crate::{SqlContext, Engine, Result, circuit_breakers, goals};
use trued_model::Millis;
use trued_model::finding::Deferral;
use trued_model::id::EvaluationId;
use sqlx::types::Json;

/// The end of the year 9999. Used as `next_at` for findings that only an evaluation can make ready.
const FAR_FUTURE: Millis = 253_402_300_799_000;
/// More new findings than this are a flood. Inserting this many takes about a second.
pub const FLOOD_THRESHOLD: i64 = 50_000;
/// Number of findings of a flood that are opened first. Their repairs compete for CPU with the
/// insert of the rest: on two cores it took 40 s alongside 5,000 of them and 8 s alone. Start
/// limits are per minute, so the rest catch up.
const FIRST_BATCH_SIZE: i64 = 100;
/// Number of new findings that makes existing query plans unsuitable.
const ANALYZE_THRESHOLD: i64 = 5_000;

/// Values shared by all findings that one merge opens.
pub(super) struct OpenContext {
    pub evaluation: EvaluationId,
    pub now: Millis,
    /// Sequence number among the goal's completed evaluations.
    pub sequence: i64,
    pub breaker: Option<String>,
}

impl OpenContext {
    /// Returns the initial state, deferral, `ripe_at` and `next_at` of new findings.
    fn initial_state(&self, params: &MergeParams) -> (&'static str, Option<Deferral>, Option<i64>, Millis) {
        if params.repair.is_none() {
            return ("waiting", None, None, self.now);
        }
        if params.required_evaluations > 1 {
            let evaluations = i64::from(params.required_evaluations);
            let until = self.sequence + evaluations - 1;
            return ("waiting", Some(Deferral::AwaitingConfirmation { evaluations, until }), Some(until), FAR_FUTURE);
        }
        match &self.breaker {
            Some(name) => ("held", Some(circuit_breakers::deferral_for(name)), None, self.now),
            None => ("ready", None, None, self.now),
        }
    }
}

/// Opens the findings that belong in the merge transaction. Returns their number and whether all
/// that fit were opened. Existing findings take precedence over new ones.
pub(super) async fn open_first_batch(tx: &mut Tx, params: &MergeParams, count: RowCounts, open_context: &OpenContext) -> Result<(i64, bool)> {
    let open = count_open(tx, params).await?;
    // Missing subjects are already closed, so equal counts imply equal sets.
    if !count.truncated && open == count.kept {
        return Ok((0, true));
    }
    let (remaining, (state, ..)) = (params.max_findings - open, open_context.initial_state(params));
    let flood = remaining.min(count.kept - open) > FLOOD_THRESHOLD && state == "ready" && tx.engine() == Engine::Postgres;
    let opened =
        if flood { insert(tx, params, open_context, INSERT_MOST_URGENT, FIRST_BATCH_SIZE) } else { insert(tx, params, open_context, INSERT_ANY, remaining) };
    let opened = opened.await?;
    if flood || opened >= ANALYZE_THRESHOLD {
        analyze_if_stale(tx, opened).await?;
    }
    Ok((opened, !flood))
}

/// Analyzes the findings table if its statistics are far too low. Statements prepared for a small
/// table keep using full scans, some once per attempt, which made a dispatch round take ten seconds
/// early in a flood.
async fn analyze_if_stale(tx: &mut Tx, opened: i64) -> Result<()> {
    if tx.engine() == Engine::Sqlite {
        return Ok(());
    }
    let context = "analyzing findings";
    let sql = "/* findings::believed, postgres */ SELECT reltuples < $1 FROM pg_class \
                WHERE oid = CAST('findings' AS regclass)";
    let stale: bool =
        within!(&mut *tx, c => sqlx::query_scalar(sql).bind(opened).fetch_one(c).await).sql_context(context)?;
    if stale {
        let sql = "/* findings::analyze_open, postgres */ ANALYZE (SKIP_LOCKED) findings";
        within!(tx, c => sqlx::query(sql).execute(c).await.map(drop)).sql_context(context)?;
    }
    Ok(())
}

/// Opens the rest of a flood and returns the number opened. The merge is already committed, so
/// after a failure the next evaluation opens them.
pub(super) async fn open_remaining(mut tx: Tx, params: &MergeParams, open_context: &OpenContext) -> i64 {
    let opened = match try_open_remaining(&mut tx, params, open_context).await {
        Ok(opened) => opened,
        Err(error) => {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "opened only the most urgent findings; the next evaluation will open the rest"
            );
            return 0;
        }
    };
    if let Err(error) = clean_up(tx, opened).await {
        tracing::warn!(error = &error as &dyn std::error::Error, "failed to analyze findings after a bulk insert");
    }
    opened
}

/// Cleanup that runs after the new findings are committed.
async fn clean_up(mut tx: Tx, opened: i64) -> Result<()> {
    analyze_if_stale(&mut tx, opened).await?;
    incoming::discard(&mut tx).await?;
    tx.commit().await
}

async fn try_open_remaining(tx: &mut Tx, params: &MergeParams, open_context: &OpenContext) -> Result<i64> {
    incoming::configure_planner(tx).await?;
    let (_, _, finished) = goals::lock(tx, &params.goal, params.began_at).await?;
    // If a later evaluation was merged between the two transactions, its rows take precedence.
    let remaining = if finished == open_context.sequence { params.max_findings - count_open(tx, params).await? } else { 0 };
    let opened = insert(tx, params, open_context, INSERT_ANY, remaining).await?;
    within!(&mut *tx, c => sqlx::query(
        "/* findings::opened_more */ UPDATE evaluations SET opened = opened + $2 WHERE id = $1",
    )
    .bind(open_context.evaluation).bind(opened).execute(c).await.map(drop))
    .sql_context("recording an evaluation")?;
    tx.commit_and_chain().await?;
    Ok(opened)
}

pub(super) async fn count_open(tx: &mut Tx, params: &MergeParams) -> Result<i64> {
    within!(tx, c => sqlx::query_scalar(
        "/* findings::count_open */ SELECT count(*) FROM findings WHERE goal = $1",
    )
    .bind(&params.goal).fetch_one(c).await)
    .sql_context("counting a goal's open findings")
}

const INSERT_ANY: &str = "/* findings::open */ INSERT INTO findings (goal, subject, repository_id, fileserver_id, repair, lane, \
                priority, reason, hints, evidence, opened_at, opened_evaluation, state, held_by, deferral, ripe_at, \
                next_at) \
         SELECT $1, i.subject, i.repository_id, i.fileserver_id, CAST($2 AS TEXT), i.lane, i.priority, i.reason, \
                i.hints, i.evidence, $3, $4, $5, CAST($6 AS TEXT), $7, CAST($8 AS BIGINT), $9 \
           FROM incoming i \
          WHERE NOT EXISTS (SELECT 1 FROM findings f WHERE f.goal = $1 AND f.subject = i.subject) LIMIT $10";

const INSERT_MOST_URGENT: &str = "/* findings::open_urgent, postgres */ INSERT INTO findings (goal, subject, repository_id, fileserver_id, \
                repair, lane, priority, reason, hints, evidence, opened_at, opened_evaluation, state, held_by, deferral, \
                ripe_at, next_at) \
         SELECT $1, i.subject, i.repository_id, i.fileserver_id, CAST($2 AS TEXT), i.lane, i.priority, i.reason, \
                i.hints, i.evidence, $3, $4, $5, CAST($6 AS TEXT), $7, CAST($8 AS BIGINT), $9 \
           FROM (SELECT * FROM incoming n \
                  WHERE NOT EXISTS (SELECT 1 FROM findings f WHERE f.goal = $1 AND f.subject = n.subject) \
                  ORDER BY n.priority DESC LIMIT $10) AS i";

async fn insert(tx: &mut Tx, params: &MergeParams, open_context: &OpenContext, sql: &'static str, limit: i64) -> Result<i64> {
    if limit <= 0 {
        return Ok(0);
    }
    let (state, deferral, ripe_at, next_at) = open_context.initial_state(params);
    let held_by = open_context.breaker.as_ref().filter(|_| state == "held");
    let opened = within!(tx, c => sqlx::query(sql)
        .bind(&params.goal).bind(&params.repair).bind(open_context.now).bind(open_context.evaluation).bind(state).bind(held_by)
        .bind(deferral.as_ref().map(Json)).bind(ripe_at).bind(next_at).bind(limit).persistent(false)
        .execute(c).await.map(|result| result.rows_affected()))
    .sql_context("opening findings")?;
    Ok(i64::try_from(opened).unwrap_or(i64::MAX))
}
