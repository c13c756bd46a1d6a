//! Stored state of goals: registration, status and evaluation history.

use std::time::Duration;

use trued_model::goal::{GoalStatus, Severity};
use trued_model::id::EvaluationId;
use trued_model::{Millis, Timestamp};

use super::circuit_breakers;
use crate::engine::transaction::Tx;
use crate::engine::values::Strings;
use crate::report::rows::EvaluationRow;
use crate::{Database, DatabaseError, Result};

/// Returns the latest status of each goal, ordered by name.
pub async fn states(db: &Database) -> Result<Vec<GoalStatus>> {
    db.read(
        r"/* goals::states */
          SELECT goal, state, findings, is_lower_bound, evaluated_at, finished_at, duration_ms,
                 error, failures, digest, completed_digest
            FROM goal_status
            JOIN (SELECT goal, digest, completed_digest FROM goal_states) AS d USING (goal)
           ORDER BY goal",
    )
    .fetch_all()
    .await
}

/// Returns the names of the goals whose evaluations keep failing.
pub async fn failing(db: &Database) -> Result<Vec<String>> {
    db.read(
        r"/* goals::failing */
          SELECT goal
            FROM failing_goals",
    )
    .scalars()
    .await
}

/// Returns the latest status of one goal, or `None` if it is not registered.
pub async fn state(db: &Database, goal: &str) -> Result<Option<GoalStatus>> {
    db.read(
        r"/* goals::state */
          SELECT goal, state, findings, is_lower_bound, evaluated_at, finished_at, duration_ms,
                 error, failures, digest, completed_digest
            FROM goal_status
            JOIN (SELECT goal, digest, completed_digest FROM goal_states) AS d USING (goal)
           WHERE goal = $1",
    )
    .bind(goal)
    .fetch_optional()
    .await
}

/// Registers the complete set of goals. The state of a new goal is unknown.
///
/// Deletes all other goals with their queued attempts and circuit breakers, and closes their
/// findings. Their exceptions stay, so that a goal that returns is still paused.
pub(crate) async fn replace_all(tx: &mut Tx, goals: &[GoalRegistration]) -> Result<()> {
    let registered: Vec<(String, Option<String>)> = tx
        .query(
            r"/* goals::digests */
              SELECT goal, digest
                FROM goal_states",
        )
        .fetch_all()
        .await?;

    let mut changed = Vec::new();
    for GoalRegistration { goal, digest, severity } in goals {
        // Even an upsert that changes nothing would wait for a running merge of the goal.
        if registered.iter().any(|(name, old)| name == goal && old.as_ref() == Some(digest)) {
            continue;
        }
        tx.query(
            r"/* goals::register */
              INSERT INTO goal_states (goal, state, digest, severity)
              VALUES ($1, 'unknown', $2, $3)
                  ON CONFLICT (goal) DO UPDATE
                 SET digest = excluded.digest,
                     duration_ms = NULL,
                     severity = excluded.severity",
        )
        .bind(goal)
        .bind(digest)
        .bind(severity.map(|severity| severity.level().as_str().to_owned()))
        .execute()
        .await?;
        changed.push(goal.clone());
    }

    let names = registered.into_iter().map(|(name, _)| name);
    let removed =
        Strings(names.filter(|name| goals.iter().all(|kept| kept.goal != *name)).collect());
    if !removed.0.is_empty() {
        for sql in REMOVAL_STATEMENTS {
            tx.query(sql).bind(&removed).execute().await?;
        }
        for goal in &removed.0 {
            circuit_breakers::delete_for_goal(tx, goal).await?;
        }
    }

    // Comes last because it locks findings, and a merge locks its goal before its findings.
    changed.extend(removed.0);
    for goal in &changed {
        mark_changed(tx, goal).await?;
    }
    Ok(())
}

/// Records that a goal was added, changed or removed. Its earlier repairs no longer show a conflict
/// with another goal, and the findings that are stuck on such a conflict are tried again.
pub(crate) async fn mark_changed(tx: &mut Tx, goal: &str) -> Result<()> {
    for sql in [
        r"/* goals::mark_changed */
          UPDATE goal_states
             SET changed_at = (SELECT now FROM clock)
           WHERE goal = $1",
        r"/* goals::end_conflicts */
          UPDATE findings
             SET state = 'waiting',
                 deferral = NULL,
                 next_at = (SELECT now FROM clock)
           WHERE state = 'stuck'
             AND deferral->>'why' = 'undone'
             AND (goal = $1 OR deferral->>'by' = $1)",
    ] {
        tx.query(sql).bind(goal).execute().await?;
    }
    Ok(())
}

/// Returns the names of the met goals whose population is 0.
pub async fn without_subjects(db: &Database) -> Result<Vec<String>> {
    db.read(
        r"/* goals::without_subjects */
          SELECT goal
            FROM goal_states
           WHERE completed_digest = digest AND state = 'met' AND population = 0",
    )
    .scalars()
    .await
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
        .await?;
    Ok(found.flatten())
}

/// Whether no repository is left because the last one was removed. A table that was wiped leaves
/// neither a removed repository nor a tombstone.
pub async fn all_repositories_removed(db: &Database) -> Result<bool> {
    db.read(
        r"/* goals::all_repositories_removed */
          SELECT (SELECT max(id) FROM repositories WHERE removed_at IS NULL) IS NULL
             AND ((SELECT max(id) FROM repositories) IS NOT NULL
                  OR (SELECT max(repository_id) FROM tombstones) IS NOT NULL)",
    )
    .scalar()
    .await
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
    .await?;
    Ok(())
}

/// Statements that close the findings of a set of goals and delete the goals. The first waits for
/// any running merge, so that the others see its findings.
const REMOVAL_STATEMENTS: [&str; 4] = [
    r"/* goals::delete */
      DELETE FROM goal_states
       WHERE goal {IN $1}",
    r"/* goals::close */
      INSERT INTO finding_history
             (id, goal, subject, repository_id, fileserver_id, repair, priority, reason,
              evidence, opened_at, closed_at, tries, ineffective)
      SELECT id, goal, subject, repository_id, fileserver_id, repair, priority, reason,
             evidence, opened_at,
             (SELECT now FROM clock),
             tries, ineffective
        FROM findings
       WHERE goal {IN $1}",
    r"/* goals::close_live */
      DELETE FROM findings
       WHERE goal {IN $1}",
    r"/* goals::delete_queued */
      DELETE FROM attempts
       WHERE state = 'queued' AND goal {IN $1}",
];

/// A goal of the revision in force.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GoalRegistration {
    pub goal: String,
    /// Digest of the goal's file.
    pub digest: String,
    /// Stored for dashboards. `None` if the file cannot be parsed.
    pub severity: Option<Severity>,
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

/// Locks a goal's row to record an evaluation of the version with this digest.
///
/// # Errors
/// Fails if a revision has changed or removed the goal, so that a controller that has not seen that
/// revision yet changes nothing.
pub(crate) async fn lock(tx: &mut Tx, goal: &str, digest: &str) -> Result<LockedGoal> {
    // The update changes no value. It takes the row lock, and checks the digest again after
    // waiting for it.
    let existing = tx
        .query(
            r"/* goals::lock */
              UPDATE goal_states
                 SET goal = goal
               WHERE goal = $1 AND (digest IS NULL OR digest = $2)
              RETURNING finished_at, (SELECT now FROM clock) AS now, finished_count",
        )
        .bind(goal)
        .bind(digest)
        .fetch_optional()
        .await?;
    if let Some(locked) = existing {
        return Ok(locked);
    }

    // Only a scratch database has no revision. It accepts goals that were never registered.
    let created = tx
        .query(
            r"/* goals::insert_state */
              INSERT INTO goal_states (goal, state)
              SELECT $1, 'unknown'
               WHERE NOT EXISTS (SELECT 1 FROM revisions)
                  ON CONFLICT (goal) DO UPDATE
                 SET goal = excluded.goal
               WHERE goal_states.digest IS NULL
              RETURNING finished_at, (SELECT now FROM clock) AS now, finished_count",
        )
        .bind(goal)
        .fetch_optional()
        .await?;
    created.ok_or_else(|| {
        DatabaseError::Rejected(format!("goal {goal} was changed or removed during its evaluation"))
    })
}

/// Records a failed evaluation and sets the goal's state to unknown. Findings are unchanged.
/// Fails if `digest` is not that of the goal in force.
pub async fn record_failure(
    db: &Database,
    goal: &str,
    digest: &str,
    started_at: Timestamp,
    duration: Duration,
    error: &str,
) -> Result<EvaluationId> {
    let mut tx = Tx::begin(db).await?;
    lock(&mut tx, goal, digest).await?;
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
    .await?;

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
        .await?;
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
}
