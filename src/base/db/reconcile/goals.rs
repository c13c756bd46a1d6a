//! Stored state of goals: registration, definitions, status and evaluation history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use trued_model::goal::GoalStatus;
use trued_model::id::EvaluationId;
use trued_model::report::EvaluationRow;
use trued_model::{Millis, Timestamp};

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Strings;
use crate::{Database, DatabaseError, Engine, Result, SqlContext, goal_overrides, pauses};

/// Returns the latest status of each goal, ordered by name.
pub async fn states(db: &Database) -> Result<Vec<GoalStatus>> {
    db.read(
        r"/* goals::states */
          SELECT goal, state, findings, is_lower_bound, evaluated_at, finished_at, duration_ms,
                 error, failures, file_error, digest, completed_digest, rolled_back_digest,
                 rolled_back_at
            FROM goal_states
           ORDER BY goal",
    )
    .fetch_all()
    .await
    .sql_context("reading goal states")
}

/// Returns the latest status of one goal, or `None` if it is not registered.
pub async fn state(db: &Database, goal: &str) -> Result<Option<GoalStatus>> {
    db.read(
        r"/* goals::state */
          SELECT goal, state, findings, is_lower_bound, evaluated_at, finished_at, duration_ms,
                 error, failures, file_error, digest, completed_digest, rolled_back_digest,
                 rolled_back_at
            FROM goal_states
           WHERE goal = $1",
    )
    .bind(goal)
    .fetch_optional()
    .await
    .sql_context("reading a goal's state")
}

/// Registers the complete set of goals, with their definition digests and load errors. The state of
/// a new goal is unknown, as is that of a goal with no runnable version, whatever its state before
/// a restart.
///
/// Deletes all other goals, closes their findings, and removes their overrides, pauses and mutes
/// with audit entries. Unchanged rows are not written.
pub async fn register(db: &Database, goals: &[GoalRegistration]) -> Result<()> {
    let removed: Vec<String> = states(db)
        .await?
        .into_iter()
        .map(|state| state.goal)
        .filter(|name| goals.iter().all(|goal| goal.goal != *name))
        .collect();
    register_partial(db, goals, &removed).await
}

/// Like [`register`], for when other processes may have additional goal files. Deletes only the
/// goals in `removed`; any other goal may have just been added elsewhere.
pub async fn register_partial(
    db: &Database,
    goals: &[GoalRegistration],
    removed: &[String],
) -> Result<()> {
    retry_conflicts(|| try_register(db, goals, removed)).await
}

async fn try_register(db: &Database, goals: &[GoalRegistration], removed: &[String]) -> Result<()> {
    let context = "registering goals";
    let removed = Strings(removed.to_vec());
    let mut tx = Tx::begin(db).await?;
    for goal in goals {
        upsert_state(&mut tx, goal).await?;
    }

    for sql in removal_statements(tx.engine()) {
        tx.query(sql).bind(&removed).execute().await.sql_context(context)?;
    }
    Box::pin(goal_overrides::delete_for_goals(&mut tx, &removed)).await?;
    Box::pin(pauses::delete_for_goals(&mut tx, &removed)).await?;
    tx.commit().await
}

/// Inserts or updates a goal's row. Writes nothing if the row is up to date.
async fn upsert_state(tx: &mut Tx, goal: &GoalRegistration) -> Result<()> {
    let sql = r"/* goals::register */
        INSERT INTO goal_states
               (goal, state, digest, file_error, rolled_back_digest, rolled_back_at, text)
        SELECT $1, 'unknown', $2, $3, $4,
               CASE WHEN CAST($4 AS TEXT) IS NULL THEN NULL ELSE now END,
               $5
          FROM clock
         WHERE true
            ON CONFLICT (goal) DO UPDATE
           SET digest = excluded.digest,
               file_error = excluded.file_error,
               rolled_back_digest = excluded.rolled_back_digest,
               text = COALESCE(excluded.text, goal_states.text),
               rolled_back_at = CASE
                                  WHEN goal_states.rolled_back_digest
                                       IS DISTINCT FROM excluded.rolled_back_digest
                                  THEN excluded.rolled_back_at
                                  ELSE goal_states.rolled_back_at
                                END,
               state = CASE
                         WHEN excluded.digest IS NULL THEN 'unknown'
                         ELSE goal_states.state
                       END,
               error = CASE
                         WHEN excluded.digest IS NULL THEN excluded.file_error
                         ELSE goal_states.error
                       END
         WHERE goal_states.digest IS DISTINCT FROM excluded.digest
            OR goal_states.file_error IS DISTINCT FROM excluded.file_error
            OR goal_states.rolled_back_digest IS DISTINCT FROM excluded.rolled_back_digest
            OR (excluded.digest IS NULL AND goal_states.state <> 'unknown')
            OR (goal_states.text IS NULL AND excluded.text IS NOT NULL)";
    tx.query(sql)
        .bind(&goal.goal)
        .bind(&goal.digest)
        .bind(&goal.file_error)
        .bind(&goal.rolled_back_digest)
        .bind(goal.definition.as_deref())
        .execute()
        .await
        .sql_context("registering goals")?;
    Ok(())
}

/// Returns the last active definition of each of `goals`, and of every goal whose edit was rolled
/// back.
pub async fn definitions(db: &Database, goals: Vec<String>) -> Result<BTreeMap<String, String>> {
    let sql = db.engine().sql(
        r"/* goals::definitions, sqlite */
          SELECT goal, text
            FROM goal_states
           WHERE text IS NOT NULL
             AND (rolled_back_digest IS NOT NULL OR goal IN (SELECT value FROM json_each($1)))",
        r"/* goals::definitions, postgres */
          SELECT goal, text
            FROM goal_states
           WHERE text IS NOT NULL AND (rolled_back_digest IS NOT NULL OR goal = ANY($1))",
    );
    let goals = Strings(goals);
    let rows: Vec<(String, String)> = db
        .read(sql)
        .bind(&goals)
        .fetch_all()
        .await
        .sql_context("reading stored goal definitions")?;
    Ok(rows.into_iter().collect())
}

/// Returns the number of subjects that the goal's last completed evaluation examined, if it
/// reported one.
pub async fn population(db: &Database, goal: &str) -> Result<Option<i64>> {
    let found: Option<Option<i64>> = db
        .read(
            r"/* goals::population */
              SELECT population
                FROM goal_states
               WHERE goal = $1",
        )
        .bind(goal)
        .optional_scalar()
        .await
        .sql_context("reading a goal's population")?;
    Ok(found.flatten())
}

/// Stores the number of subjects that a completed evaluation examined. `None` clears it, so that a
/// legitimately empty population is accepted. An unchanged value is not written.
pub async fn record_population(db: &Database, goal: &str, population: Option<i64>) -> Result<()> {
    db.write(
        r"/* goals::record_population */
          UPDATE goal_states
             SET population = $2
           WHERE goal = $1 AND population IS DISTINCT FROM CAST($2 AS BIGINT)",
    )
    .bind(goal)
    .bind(population)
    .execute()
    .await
    .sql_context("recording a goal's population")?;
    Ok(())
}

/// Statements that close the findings of a set of goals and delete the goals and their circuit
/// breakers. They record the removal time for [`lock`].
const fn removal_statements(engine: Engine) -> [&'static str; 6] {
    [
        engine.sql(
            r"/* goals::record_removal, sqlite */
              INSERT INTO counters (name, value)
              SELECT 'goals_removed_at', now
                FROM clock
               WHERE EXISTS (SELECT 1
                               FROM goal_states
                              WHERE goal IN (SELECT value FROM json_each($1)))
                  ON CONFLICT (name) DO UPDATE
                 SET value = excluded.value",
            r"/* goals::record_removal, postgres */
              INSERT INTO counters (name, value)
              SELECT 'goals_removed_at', now
                FROM clock
               WHERE EXISTS (SELECT 1 FROM goal_states WHERE goal = ANY($1))
                  ON CONFLICT (name) DO UPDATE
                 SET value = excluded.value",
        ),
        engine.sql(
            r"/* goals::close, sqlite */
              INSERT INTO finding_history
                     (id, goal, subject, repository_id, fileserver_id, repair, priority, reason,
                      evidence, opened_at, closed_at, tries, ineffective)
              SELECT id, goal, subject, repository_id, fileserver_id, repair, priority, reason,
                     evidence, opened_at,
                     (SELECT now FROM clock),
                     tries, ineffective
                FROM findings
               WHERE goal IN (SELECT value FROM json_each($1))",
            r"/* goals::close, postgres */
              INSERT INTO finding_history
                     (id, goal, subject, repository_id, fileserver_id, repair, priority, reason,
                      evidence, opened_at, closed_at, tries, ineffective)
              SELECT id, goal, subject, repository_id, fileserver_id, repair, priority, reason,
                     evidence, opened_at,
                     (SELECT now FROM clock),
                     tries, ineffective
                FROM findings
               WHERE goal = ANY($1)",
        ),
        engine.sql(
            r"/* goals::close_live, sqlite */
              DELETE FROM findings
               WHERE goal IN (SELECT value FROM json_each($1))",
            r"/* goals::close_live, postgres */
              DELETE FROM findings
               WHERE goal = ANY($1)",
        ),
        engine.sql(
            r"/* goals::delete, sqlite */
              DELETE FROM goal_states
               WHERE goal IN (SELECT value FROM json_each($1))",
            r"/* goals::delete, postgres */
              DELETE FROM goal_states
               WHERE goal = ANY($1)",
        ),
        engine.sql(
            r"/* goals::audit_breakers, sqlite */
              INSERT INTO audit_log (at, actor, action, subject, reason, detail)
              SELECT now, 'trued', 'breaker.clear', name, 'goal file removed', '{}'
                FROM circuit_breakers, clock
               WHERE tripped
                 AND (name LIKE 'goal:%' OR name LIKE 'removals:%')
                 AND substr(name, instr(name, ':') + 1) IN (SELECT value FROM json_each($1))",
            r"/* goals::audit_breakers, postgres */
              INSERT INTO audit_log (at, actor, action, subject, reason, detail)
              SELECT now, 'trued', 'breaker.clear', name, 'goal file removed', '{}'
                FROM circuit_breakers, clock
               WHERE tripped
                 AND (name LIKE 'goal:%' OR name LIKE 'removals:%')
                 AND substr(name, strpos(name, ':') + 1) = ANY($1)",
        ),
        engine.sql(
            r"/* goals::delete_breakers, sqlite */
              DELETE FROM circuit_breakers
               WHERE (name LIKE 'goal:%' OR name LIKE 'removals:%')
                 AND substr(name, instr(name, ':') + 1) IN (SELECT value FROM json_each($1))",
            r"/* goals::delete_breakers, postgres */
              DELETE FROM circuit_breakers
               WHERE (name LIKE 'goal:%' OR name LIKE 'removals:%')
                 AND substr(name, strpos(name, ':') + 1) = ANY($1)",
        ),
    ]
}

/// A goal as loaded from its file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GoalRegistration {
    pub goal: String,
    /// Digest of the active definition, or `None` if no valid version was ever loaded.
    pub digest: Option<String>,
    /// The active definition. `None` keeps the stored one.
    pub definition: Option<Arc<str>>,
    /// Why the file on disk is not the active version.
    pub file_error: Option<String>,
    /// Digest of the definition on disk, if it never completed an evaluation and the previous
    /// version runs instead.
    pub rolled_back_digest: Option<String>,
}

/// A goal's state, read while locking its row.
#[derive(sqlx_macros::FromRow)]
pub(crate) struct LockedGoal {
    /// Start time of the last completed evaluation.
    pub(crate) finished_at: Option<Timestamp>,
    /// The database time.
    pub(crate) now: Timestamp,
    /// Number of completed evaluations.
    pub(crate) finished_count: i64,
}

/// Locks a goal's row to record an evaluation that started at `started_at`, creating the row if the
/// goal was never registered.
///
/// # Errors
/// Fails if the goal was removed after `started_at`, since a recreated row would never be deleted.
pub(crate) async fn lock(tx: &mut Tx, goal: &str, started_at: Timestamp) -> Result<LockedGoal> {
    let context = "locking a goal";
    // The update changes no value. It only takes the row lock.
    let existing = tx
        .query(
            r"/* goals::lock */
              UPDATE goal_states
                 SET goal = goal
               WHERE goal = $1
              RETURNING finished_at, (SELECT now FROM clock) AS now, finished_count",
        )
        .bind(goal)
        .fetch_optional()
        .await
        .sql_context(context)?;
    if let Some(locked) = existing {
        return Ok(locked);
    }

    // A separate statement, so that it sees a removal that the previous one waited for.
    let created = tx
        .query(
            r"/* goals::insert_state */
              INSERT INTO goal_states (goal, state)
              SELECT $1, 'unknown'
                FROM clock
               WHERE NOT EXISTS (SELECT 1
                                   FROM counters
                                  WHERE name = 'goals_removed_at' AND value >= $2)
                  ON CONFLICT (goal) DO UPDATE
                 SET goal = excluded.goal
              RETURNING finished_at, (SELECT now FROM clock) AS now, finished_count",
        )
        .bind(goal)
        .bind(started_at)
        .fetch_optional()
        .await
        .sql_context(context)?;
    created.ok_or_else(|| {
        DatabaseError::Rejected(format!("goal {goal} was removed during its evaluation"))
    })
}

/// Records a failed evaluation and sets the goal's state to unknown. Findings are unchanged.
/// Fails if the goal was removed during the evaluation.
pub async fn record_failure(
    db: &Database,
    goal: &str,
    started_at: Timestamp,
    duration: Duration,
    error: &str,
) -> Result<EvaluationId> {
    let context = "recording a failed evaluation";
    let mut tx = Tx::begin(db).await?;
    lock(&mut tx, goal, started_at).await?;
    tx.query(
        r"/* goals::record_failure */
          UPDATE goal_states
             SET state = 'unknown',
                 evaluated_at = $2,
                 duration_ms = $3,
                 error = $4,
                 failures = failures + 1
           WHERE goal = $1",
    )
    .bind(goal)
    .bind(started_at)
    .bind(Millis::from(duration))
    .bind(error)
    .execute()
    .await
    .sql_context(context)?;

    let id = tx
        .query(
            r"/* goals::failed_evaluation */
              INSERT INTO evaluations
                     (goal, started_at, duration_ms, findings, opened, closed, changed, error)
              VALUES ($1, $2, $3, 0, 0, 0, 0, $4)
              RETURNING id",
        )
        .bind(goal)
        .bind(started_at)
        .bind(Millis::from(duration))
        .bind(error)
        .scalar()
        .await
        .sql_context(context)?;
    tx.commit().await?;
    Ok(id)
}

/// Returns up to `limit` evaluations of a goal with IDs below `before`, newest first.
pub async fn evaluation_history(
    db: &Database,
    goal: &str,
    before: i64,
    limit: i64,
) -> Result<Vec<EvaluationRow>> {
    db.read(
        r"/* goals::evaluation_history */
          SELECT id, started_at, duration_ms, findings, opened, closed, changed, error
            FROM evaluations
           WHERE goal = $1 AND id < $2
           ORDER BY id DESC
           LIMIT $3",
    )
    .bind(goal)
    .bind(before)
    .bind(limit)
    .fetch_all()
    .await
    .sql_context("reading a goal's evaluations")
}
