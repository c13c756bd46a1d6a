//! Generates findings and attempt history for a synthetic fleet, and reports repair progress.
use crate::{Database, SqlContext, Pools, Result, on, on_writer};
use trued_model::Millis;

/// History rows created per statement.
const BATCH_SIZE: i64 = 500_000;

/// Creates a ready finding for each replica of the repositories in (`after`, `until`]. They belong
/// to no built-in goal, so no evaluation closes them.
///
/// # Errors
/// Fails on a database error.
pub async fn insert_ready_findings(db: &Database, after: i64, until: i64) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* synthetic_fleet::insert_ready_findings */ INSERT INTO findings (goal, subject, repository_id, fileserver_id, repair, lane, priority, hints, \
                evidence, opened_at, opened_evaluation, state, next_at) \
         SELECT 'bench', 'replica:' || CAST(r.repository_id AS TEXT) || ':' || CAST(r.fileserver_id AS TEXT), r.repository_id, \
                r.fileserver_id, 'verify', r.fileserver_id, 500, '{}', '{}', c.now, 1, 'ready', c.now \
           FROM replicas r CROSS JOIN clock c WHERE r.repository_id > $1 AND r.repository_id <= $2",
    )
    .bind(after).bind(until).execute(p).await.map(drop))
    .sql_context("creating synthetic findings")?;
    vacuum_and_checkpoint(db).await
}

/// Makes repaired findings ready again. They get new IDs, so that they do not accumulate
/// unrealistically many attempts.
///
/// # Errors
/// Fails on a database error.
pub async fn reopen_repaired(db: &Database) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* synthetic_fleet::reopen_repaired */ UPDATE findings SET id = n.new, state = 'ready', deferral = NULL, repaired_at = NULL \
           FROM (SELECT id AS old, row_number() OVER (ORDER BY id) + (SELECT CASE WHEN max(id) > 1000000000 THEN max(id) \
                        ELSE 1000000000 END FROM findings) AS new \
                   FROM findings WHERE repaired_at IS NOT NULL) AS n \
          WHERE findings.id = n.old",
    )
    .execute(p).await.map(drop))
    .sql_context("reopening synthetic findings")
}

/// Creates old finished attempts, spread over the first `repositories` repositories.
///
/// # Errors
/// Fails on a database error.
pub async fn insert_attempt_history(db: &Database, count: i64, repositories: i64) -> Result<()> {
    for after in (0..count).step_by(usize::try_from(BATCH_SIZE).unwrap_or(usize::MAX)) {
        on_writer!(db, p => sqlx::query(
            "/* synthetic_fleet::insert_attempt_history */ INSERT INTO attempt_history (id, finding_id, goal, subject, repository_id, repair, step, number, \
                    outcome, plan, destination_id, bytes, epoch, worker, queued_at, started_at, finished_at, message) \
             WITH RECURSIVE n (i) AS (SELECT CAST($1 AS BIGINT) + 1 UNION ALL SELECT i + 1 FROM n WHERE i < $2) \
             SELECT -i, -i, 'bench', 'repository:' || CAST(1 + i % $3 AS TEXT), 1 + i % $3, 'verify', 'verify', 1, 'succeeded', \
                    '{}', 1, 0, 1, 'bench', i, i, i, 'done' FROM n",
        )
        .bind(after).bind((after + BATCH_SIZE).min(count)).bind(repositories).execute(p).await.map(drop))
        .sql_context("creating synthetic attempt history")?;
    }
    vacuum_and_checkpoint(db).await
}

/// Vacuums, analyzes and checkpoints after a bulk write, so that this work does not distort a
/// measurement.
///
/// # Errors
/// Fails on a database error.
pub async fn vacuum_and_checkpoint(db: &Database) -> Result<()> {
    let Pools::Postgres(server) = db.pools() else { return Ok(()) };
    let (doing, pool) = ("analyzing synthetic data", server.pool());
    let text = "/* synthetic_fleet::vacuum_and_checkpoint, postgres */ VACUUM (ANALYZE) findings, repositories, replicas";
    server.execute_unbounded(text).await.sql_context(doing)?;
    // Do not analyze an empty table. The planner would assume that it stays empty and scan it once
    // it has grown.
    let text = "/* synthetic_fleet::any_ended, postgres */ SELECT EXISTS (SELECT 1 FROM attempt_history)";
    if sqlx::query_scalar(text).fetch_one(&pool).await.sql_context(doing)? {
        sqlx::query("/* synthetic_fleet::analyzed, postgres */ ANALYZE attempt_history")
            .execute(&pool)
            .await
            .sql_context(doing)?;
    }
    // The role may lack this privilege. The server then checkpoints on its own schedule.
    let _ = sqlx::query("/* synthetic_fleet::checkpoint, postgres */ CHECKPOINT").execute(&pool).await;
    Ok(())
}

/// Repair progress of one goal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, sqlx::FromRow)]
pub struct RepairProgress {
    /// Findings not yet repaired.
    pub open: i64,
    /// Successful attempts.
    pub succeeded: i64,
    /// Start time of the first attempt.
    pub started_at: Option<Millis>,
}

/// Returns the progress of a goal's repairs queued since `since`.
///
/// # Errors
/// Fails on a database error.
pub async fn progress(db: &Database, goal: &str, since: Millis) -> Result<RepairProgress> {
    on!(db, p => sqlx::query_as(
        "/* synthetic_fleet::progress */ SELECT (SELECT count(*) FROM findings WHERE goal = $1 AND repaired_at IS NULL) AS open, \
                (SELECT count(*) FROM attempt_history WHERE queued_at >= $2 AND goal = $1 AND outcome = 'succeeded') AS succeeded, \
                (SELECT min(started_at) FROM (SELECT started_at FROM attempts WHERE queued_at >= $2 AND goal = $1 \
                    UNION ALL SELECT started_at FROM attempt_history WHERE queued_at >= $2 AND goal = $1) s) AS started_at",
    )
    .bind(goal).bind(since).fetch_one(p).await)
    .sql_context("reading repair progress")
}

/// Counts the attempts queued since `since` that finished without success.
///
/// # Errors
/// Fails on a database error.
pub async fn count_unsuccessful(db: &Database, since: Millis) -> Result<i64> {
    on!(db, p => sqlx::query_scalar(
        "/* synthetic_fleet::count_unsuccessful */ SELECT count(*) FROM attempt_history WHERE queued_at >= $1 AND outcome <> 'succeeded'",
    )
    .bind(since).fetch_one(p).await)
    .sql_context("counting unsuccessful attempts")
}

/// Counts the successful attempts queued since `since`, by goal.
///
/// # Errors
/// Fails on a database error.
pub async fn successes_by_goal(db: &Database, since: Millis) -> Result<Vec<(String, i64)>> {
    on!(db, p => sqlx::query_as(
        "/* synthetic_fleet::successes_by_goal */ SELECT goal, count(*) FROM attempt_history WHERE queued_at >= $1 AND outcome = 'succeeded' \
          GROUP BY goal",
    )
    .bind(since).fetch_all(p).await)
    .sql_context("counting attempts by goal")
}
