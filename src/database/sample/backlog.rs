//! Work over a sample: findings that could start, attempts that ended, and how far repairs are.
use crate::database::{Database, Doing, Pools, Result, on, on_writer};
use crate::model::Millis;

/// Ended attempts that one statement makes.
const AT_ONCE: i64 = 500_000;

/// Makes a finding that could start now about each copy of the repositories above the first number, up to the second.
/// No shipped goal returned it, so none takes it away.
///
/// # Errors
/// When the engine fails.
pub async fn ready(db: &Database, after: i64, until: i64) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* sample::ready */ INSERT INTO findings (goal, subject, repository_id, fileserver_id, repair, lane, priority, hints, \
                evidence, opened_at, opened_evaluation, state, next_at) \
         SELECT 'bench', 'replica:' || CAST(r.repository_id AS TEXT) || ':' || CAST(r.fileserver_id AS TEXT), r.repository_id, \
                r.fileserver_id, 'verify', r.fileserver_id, 500, '{}', '{}', c.now, 1, 'ready', c.now \
           FROM replicas r CROSS JOIN clock c WHERE r.repository_id > $1 AND r.repository_id <= $2",
    )
    .bind(after).bind(until).execute(p).await.map(drop))
    .doing("making findings over a sample")?;
    settled(db).await
}

/// As an evaluation that finds everything as it was: what was repaired could start again. It has another number, or
/// each would have more attempts behind it than any finding ever has.
///
/// # Errors
/// When the engine fails.
pub async fn again(db: &Database) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* sample::again */ UPDATE findings SET id = n.new, state = 'ready', deferral = NULL, repaired_at = NULL \
           FROM (SELECT id AS old, row_number() OVER (ORDER BY id) + (SELECT CASE WHEN max(id) > 1000000000 THEN max(id) \
                        ELSE 1000000000 END FROM findings) AS new \
                   FROM findings WHERE repaired_at IS NOT NULL) AS n \
          WHERE findings.id = n.old",
    )
    .execute(p).await.map(drop))
    .doing("making findings over a sample anew")
}

/// Makes so many attempts that ended long ago, about the first so many repositories.
///
/// # Errors
/// When the engine fails.
pub async fn ended(db: &Database, many: i64, repositories: i64) -> Result<()> {
    for after in (0..many).step_by(usize::try_from(AT_ONCE).unwrap_or(usize::MAX)) {
        on_writer!(db, p => sqlx::query(
            "/* sample::ended */ INSERT INTO attempt_history (id, finding_id, goal, subject, repository_id, repair, step, number, \
                    outcome, plan, destination_id, bytes, epoch, worker, queued_at, started_at, finished_at, message) \
             WITH RECURSIVE n (i) AS (SELECT CAST($1 AS BIGINT) + 1 UNION ALL SELECT i + 1 FROM n WHERE i < $2) \
             SELECT -i, -i, 'bench', 'repository:' || CAST(1 + i % $3 AS TEXT), 1 + i % $3, 'verify', 'verify', 1, 'succeeded', \
                    '{}', 1, 0, 1, 'bench', i, i, i, 'done' FROM n",
        )
        .bind(after).bind((after + AT_ONCE).min(many)).bind(repositories).execute(p).await.map(drop))
        .doing("making ended attempts over a sample")?;
    }
    settled(db).await
}

/// As autovacuum and a checkpoint would a while after so much was written; in the middle of a measurement they would be
/// measured, too.
///
/// # Errors
/// When the engine fails.
pub async fn settled(db: &Database) -> Result<()> {
    let Pools::Postgres(server) = db.pools() else { return Ok(()) };
    let (doing, pool) = ("analyzing what was made over a sample", server.pool());
    let text = "/* sample::settled, postgres */ VACUUM (ANALYZE) findings, repositories, replicas";
    server.execute_unbounded(text).await.doing(doing)?;
    // A table that is empty is left out: looked at, it would be believed to stay so, and read whole when it is not.
    let text = "/* sample::any_ended, postgres */ SELECT EXISTS (SELECT 1 FROM attempt_history)";
    if sqlx::query_scalar(text).fetch_one(&pool).await.doing(doing)? {
        sqlx::query("/* sample::analyzed, postgres */ ANALYZE attempt_history")
            .execute(&pool)
            .await
            .doing(doing)?;
    }
    // Not every role may: then the server does it when it likes.
    let _ = sqlx::query("/* sample::checkpoint, postgres */ CHECKPOINT").execute(&pool).await;
    Ok(())
}

/// How far the repairs of one goal are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, sqlx::FromRow)]
pub struct Progress {
    /// Its findings that no attempt has mended yet.
    pub open: i64,
    /// Attempts that did their work since then.
    pub succeeded: i64,
    /// When the first was started.
    pub started_at: Option<Millis>,
}

/// How far the repairs of a goal are that were queued since a moment.
///
/// # Errors
/// When the engine fails.
pub async fn progress(db: &Database, goal: &str, since: Millis) -> Result<Progress> {
    on!(db, p => sqlx::query_as(
        "/* sample::progress */ SELECT (SELECT count(*) FROM findings WHERE goal = $1 AND repaired_at IS NULL) AS open, \
                (SELECT count(*) FROM attempt_history WHERE queued_at >= $2 AND goal = $1 AND outcome = 'succeeded') AS succeeded, \
                (SELECT min(started_at) FROM (SELECT started_at FROM attempts WHERE queued_at >= $2 AND goal = $1 \
                    UNION ALL SELECT started_at FROM attempt_history WHERE queued_at >= $2 AND goal = $1) s) AS started_at",
    )
    .bind(goal).bind(since).fetch_one(p).await)
    .doing("looking how far repairs are")
}

/// How many attempts that were queued since a moment ended without having done their work.
///
/// # Errors
/// When the engine fails.
pub async fn in_vain(db: &Database, since: Millis) -> Result<i64> {
    on!(db, p => sqlx::query_scalar(
        "/* sample::in_vain */ SELECT count(*) FROM attempt_history WHERE queued_at >= $1 AND outcome <> 'succeeded'",
    )
    .bind(since).fetch_one(p).await)
    .doing("counting attempts that did no work")
}

/// How many attempts of each goal did their work that were queued since a moment.
///
/// # Errors
/// When the engine fails.
pub async fn done(db: &Database, since: Millis) -> Result<Vec<(String, i64)>> {
    on!(db, p => sqlx::query_as(
        "/* sample::done */ SELECT goal, count(*) FROM attempt_history WHERE queued_at >= $1 AND outcome = 'succeeded' \
          GROUP BY goal",
    )
    .bind(since).fetch_all(p).await)
    .doing("counting attempts by their goals")
}
