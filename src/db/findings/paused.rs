//! Holds the findings of paused goals and releases them afterwards, in batches.
use crate::transaction::{Tx, retrying, within};
use crate::values::Strings;
use crate::{Database, SqlContext, Result};
use trued_model::finding::Deferral;
use sqlx::types::Json;

/// Holds up to `limit` ready findings of a goal, and updates the deferral of findings held by an
/// earlier pause. Returns the number changed.
///
/// # Errors
/// Fails on a database error.
pub async fn hold_goal(db: &Database, goal: &str, deferral: &Deferral, limit: i64) -> Result<u64> {
    retrying!(try_hold(db, goal, deferral, limit).await)
}

async fn try_hold(db: &Database, goal: &str, deferral: &Deferral, limit: i64) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let sql = tx.engine().sql(
        "/* paused::hold_goal, sqlite */ UPDATE findings SET state = 'held', deferral = $2 \
          WHERE id IN (SELECT id FROM findings WHERE goal = $1 AND (state = 'ready' OR (state = 'held' \
                          AND deferral->>'why' = 'paused' AND deferral <> $2)) LIMIT $3)",
        "/* paused::hold_goal, postgres */ UPDATE findings SET state = 'held', deferral = $2 \
          WHERE id = ANY (ARRAY(SELECT id FROM findings WHERE goal = $1 AND (state = 'ready' OR (state = 'held' \
                          AND deferral->>'why' = 'paused' AND deferral <> $2)) LIMIT $3 \
                                   FOR UPDATE SKIP LOCKED))",
    );
    let held = within!(&mut tx, c => sqlx::query(sql).bind(goal).bind(Json(deferral)).bind(limit)
        .execute(c).await.map(|result| result.rows_affected()))
    .sql_context("holding the findings of a paused goal")?;
    tx.commit().await?;
    Ok(held)
}

/// Makes up to `limit` paused findings ready, except those of `goals`. Returns their number.
///
/// # Errors
/// Fails on a database error.
pub async fn release_except(db: &Database, goals: &[String], limit: i64) -> Result<u64> {
    retrying!(try_release(db, goals, limit).await)
}

async fn try_release(db: &Database, goals: &[String], limit: i64) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let sql = tx.engine().sql(
        "/* paused::release_except, sqlite */ UPDATE findings SET state = 'ready', deferral = NULL \
          WHERE id IN (SELECT id FROM findings WHERE state = 'held' AND deferral->>'why' = 'paused' \
                          AND goal NOT IN (SELECT value FROM json_each($1)) LIMIT $2)",
        "/* paused::release_except, postgres */ UPDATE findings SET state = 'ready', deferral = NULL \
          WHERE id = ANY (ARRAY(SELECT id FROM findings WHERE state = 'held' AND deferral->>'why' = 'paused' \
                          AND goal <> ALL($1) LIMIT $2 FOR UPDATE SKIP LOCKED))",
    );
    let released = within!(&mut tx, c => sqlx::query(sql).bind(Strings(goals.to_vec())).bind(limit)
        .execute(c).await.map(|result| result.rows_affected()))
    .sql_context("releasing paused findings")?;
    tx.commit().await?;
    Ok(released)
}
