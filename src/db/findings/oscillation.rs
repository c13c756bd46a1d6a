//! Queries for oscillation detection, where two goals undo each other's repairs.
use crate::transaction::{Tx, retrying, within};
use crate::values::Ids;
use crate::{Database, SqlContext, Result, on};
use trued_model::Millis;
use trued_model::finding::Deferral;
use trued_model::id::RepositoryId;
use sqlx::types::Json;

/// Returns `(repository, goal, step)` for successful replica additions and removals on these
/// repositories, oldest first. Includes only attempts after `since` and after the last operator
/// retry.
///
/// # Errors
/// Fails on a database error.
pub async fn recent_replica_changes(
    db: &Database,
    repositories: &[RepositoryId],
    since: Millis,
) -> Result<Vec<(RepositoryId, String, String)>> {
    let ids = Ids(repositories.iter().map(|id| id.0).collect());
    let sql = db.engine().sql(
        "/* findings::recent_replica_changes, sqlite */ SELECT h.repository_id, h.goal, h.step FROM attempt_history h \
          WHERE h.repository_id IN (SELECT value FROM json_each($1)) AND h.finished_at > $2 \
            AND h.outcome = 'succeeded' AND (h.step = 'replicate' OR (h.step = 'remove' AND h.repair <> 'evacuate')) \
            AND h.finished_at > COALESCE((SELECT max(f.retried_at) FROM findings f \
                                           WHERE f.repository_id = h.repository_id), 0) \
          ORDER BY h.finished_at, h.id",
        // Forces a lookup per repository regardless of statistics: one day of history may have
        // millions of rows.
        "/* findings::recent_replica_changes, postgres */ SELECT h.repository_id, h.goal, h.step FROM (SELECT DISTINCT unnest($1::BIGINT[])) AS r (id), LATERAL ( \
           SELECT h.id, h.repository_id, h.goal, h.step, h.finished_at FROM attempt_history h \
            WHERE h.repository_id = r.id AND h.finished_at > $2 \
              AND h.outcome = 'succeeded' AND (h.step = 'replicate' OR (h.step = 'remove' AND h.repair <> 'evacuate')) \
              AND h.finished_at > COALESCE((SELECT max(f.retried_at) FROM findings f WHERE f.repository_id = r.id), 0) \
            OFFSET 0) h \
          ORDER BY h.finished_at, h.id",
    );
    on!(db, p => sqlx::query_as(sql).bind(&ids).bind(since).fetch_all(p).await)
        .sql_context("reading recent replica changes")
}

/// Marks a goal's findings for a repository as stuck, naming the goal `by` that undoes its repair.
/// Running attempts continue.
///
/// # Errors
/// Fails on a database error.
pub async fn hold_oscillating(db: &Database, repository: RepositoryId, goal: &str, by: &str) -> Result<u64> {
    let deferral = Deferral::Undone { by: by.to_owned() };
    retrying!(try_hold(db, repository, goal, &deferral).await)
}

async fn try_hold(db: &Database, repository: RepositoryId, goal: &str, deferral: &Deferral) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let held = within!(&mut tx, c => sqlx::query(
        "/* findings::hold_oscillating */ UPDATE findings SET state = 'stuck', held_by = NULL, deferral = $3 \
          WHERE repository_id = $1 AND goal = $2 AND state IN ('ready', 'waiting', 'held') \
            AND repair IS NOT NULL",
    )
    .bind(repository).bind(goal).bind(Json(deferral))
    .execute(c).await.map(|result| result.rows_affected()))
    .sql_context("holding oscillating findings")?;
    tx.commit().await?;
    Ok(held)
}
