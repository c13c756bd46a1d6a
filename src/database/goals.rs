//! What is remembered of goals and evaluations.
use super::rows::{self, GoalStateRow};
use super::transaction::{Tx, retrying, within};
use super::values::Words;
use super::{Database, DatabaseError, Doing, Result, on, on_writer, pauses, settings};
use crate::model::Millis;
use crate::model::goal::GoalStatus;
use crate::model::id::EvaluationId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The last word of each goal, by name.
///
/// # Errors
/// When the engine fails.
pub async fn states(db: &Database) -> Result<Vec<GoalStatus>> {
    let rows: Vec<GoalStateRow> = on!(db, p => sqlx::query_as(
        "/* goals::states */ SELECT goal, state, findings, at_least, evaluated_at, finished_at, took_ms, error, \
                failures, file_error, digest, ended, gave_way, gave_way_at FROM goal_states ORDER BY goal",
    )
    .fetch_all(p).await)
    .doing("reading the goals' states")?;
    rows::all(rows)
}

/// Says which goals exist, with their texts' digests and the errors of files that do not load; the state of a
/// new one is unknown, and so is that of one of which no version runs, whatever it was before a restart. Rows of goals that are gone are removed and their findings closed into history;
/// what people set over them, paused and muted goes too, and the audit has it.
/// What is there already is not written again.
///
/// # Errors
/// When the engine fails.
pub async fn declare(db: &Database, goals: &[Declared]) -> Result<()> {
    let known = states(db).await?.into_iter().map(|state| state.goal);
    let gone: Vec<_> = known.filter(|name| goals.iter().all(|goal| goal.goal != *name)).collect();
    declare_beside(db, goals, &gone).await
}

/// The same where others may exist too, of which somebody else has the files: these alone are gone. Nothing is done to what
/// is neither, for it may have come a moment ago.
///
/// # Errors
/// As [`declare`].
pub async fn declare_beside(db: &Database, goals: &[Declared], gone: &[String]) -> Result<()> {
    retrying!(try_declare(db, goals, gone).await)
}

async fn try_declare(db: &Database, goals: &[Declared], gone: &[String]) -> Result<()> {
    let doing = "declaring the goals";
    let gone = Words(gone.to_vec());
    let mut tx = Tx::begin(db).await?;
    for goal in goals {
        within!(&mut tx, c => sqlx::query(
            "/* goals::declare */ INSERT INTO goal_states (goal, state, digest, file_error, gave_way, gave_way_at, text) \
             SELECT $1, 'unknown', $2, $3, $4, CASE WHEN CAST($4 AS TEXT) IS NULL THEN NULL ELSE now END, $5 \
               FROM clock WHERE true \
             ON CONFLICT (goal) DO UPDATE SET digest = excluded.digest, file_error = excluded.file_error, \
                gave_way = excluded.gave_way, text = COALESCE(excluded.text, goal_states.text), \
                gave_way_at = CASE WHEN goal_states.gave_way IS DISTINCT FROM excluded.gave_way \
                                   THEN excluded.gave_way_at ELSE goal_states.gave_way_at END, \
                state = CASE WHEN excluded.digest IS NULL THEN 'unknown' ELSE goal_states.state END, \
                error = CASE WHEN excluded.digest IS NULL THEN excluded.file_error ELSE goal_states.error END \
              WHERE goal_states.digest IS DISTINCT FROM excluded.digest \
                 OR goal_states.file_error IS DISTINCT FROM excluded.file_error \
                 OR goal_states.gave_way IS DISTINCT FROM excluded.gave_way \
                 OR (excluded.digest IS NULL AND goal_states.state <> 'unknown') \
                 OR (goal_states.text IS NULL AND excluded.text IS NOT NULL)",
        )
        .bind(&goal.goal).bind(&goal.digest).bind(&goal.file_error).bind(&goal.gave_way).bind(goal.text.as_deref())
        .execute(c).await.map(drop))
        .doing(doing)?;
    }
    for text in forgetting(tx.engine()) {
        within!(&mut tx, c => sqlx::query(text).bind(&gone).execute(c).await.map(drop)).doing(doing)?;
    }
    Box::pin(settings::forget_goals(&mut tx, &gone)).await?;
    Box::pin(pauses::forget_goals(&mut tx, &gone)).await?;
    tx.commit().await
}

/// The texts that ran last, by goal: of these goals, and of those whose edits gave way.
///
/// # Errors
/// When the engine fails.
pub async fn texts(db: &Database, goals: Vec<String>) -> Result<BTreeMap<String, String>> {
    let text = db.engine().text(
        "/* goals::texts, sqlite */ SELECT goal, text FROM goal_states WHERE text IS NOT NULL \
            AND (gave_way IS NOT NULL OR goal IN (SELECT value FROM json_each($1)))",
        "/* goals::texts, postgres */ SELECT goal, text FROM goal_states WHERE text IS NOT NULL \
            AND (gave_way IS NOT NULL OR goal = ANY($1))",
    );
    let goals = Words(goals);
    let rows: Vec<(String, String)> = on!(db, p => sqlx::query_as(text).bind(&goals).fetch_all(p).await)
        .doing("reading which goals ran")?;
    Ok(rows.into_iter().collect())
}

/// What the last evaluation of a goal that finished looked at; none: it said nothing of it.
///
/// # Errors
/// When the engine fails.
pub async fn population(db: &Database, goal: &str) -> Result<Option<i64>> {
    let found: Option<Option<i64>> = on!(db, p => sqlx::query_scalar(
        "/* goals::population */ SELECT population FROM goal_states WHERE goal = $1",
    )
    .bind(goal).fetch_optional(p).await)
    .doing("reading what a goal looked at")?;
    Ok(found.flatten())
}

/// Remembers what an evaluation that finished looked at; `None` forgets it, so that a population that is rightly
/// empty now is believed. What is remembered already is not written again.
///
/// # Errors
/// When the engine fails.
pub async fn record_population(db: &Database, goal: &str, population: Option<i64>) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* goals::record_population */ UPDATE goal_states SET population = $2 \
          WHERE goal = $1 AND population IS DISTINCT FROM CAST($2 AS BIGINT)",
    )
    .bind(goal).bind(population).execute(p).await.map(drop))
    .doing("writing what a goal looked at")
}

/// Closes the findings of the goals in the set, and removes the goals and their brakes. When that was is noted for
/// [`lock`].
const fn forgetting(engine: super::Engine) -> [&'static str; 6] {
    [
        engine.text(
            "/* goals::note_removal, sqlite */ INSERT INTO counters (name, value) \
             SELECT 'goals_removed_at', now FROM clock WHERE EXISTS \
               (SELECT 1 FROM goal_states WHERE goal IN (SELECT value FROM json_each($1))) \
             ON CONFLICT (name) DO UPDATE SET value = excluded.value",
            "/* goals::note_removal, postgres */ INSERT INTO counters (name, value) \
             SELECT 'goals_removed_at', now FROM clock WHERE EXISTS \
               (SELECT 1 FROM goal_states WHERE goal = ANY($1)) \
             ON CONFLICT (name) DO UPDATE SET value = excluded.value",
        ),
        engine.text(
            "/* goals::close, sqlite */ INSERT INTO finding_history (id, goal, subject, repository_id, \
                    fileserver_id, repair, priority, reason, evidence, opened_at, closed_at, tries, ineffective) \
             SELECT id, goal, subject, repository_id, fileserver_id, repair, priority, reason, evidence, opened_at, \
                    (SELECT now FROM clock), tries, ineffective \
               FROM findings WHERE goal IN (SELECT value FROM json_each($1))",
            "/* goals::close, postgres */ INSERT INTO finding_history (id, goal, subject, repository_id, \
                    fileserver_id, repair, priority, reason, evidence, opened_at, closed_at, tries, ineffective) \
             SELECT id, goal, subject, repository_id, fileserver_id, repair, priority, reason, evidence, opened_at, \
                    (SELECT now FROM clock), tries, ineffective \
               FROM findings WHERE goal = ANY($1)",
        ),
        engine.text(
            "/* goals::close_live, sqlite */ DELETE FROM findings \
              WHERE goal IN (SELECT value FROM json_each($1))",
            "/* goals::close_live, postgres */ DELETE FROM findings WHERE goal = ANY($1)",
        ),
        engine.text(
            "/* goals::forget, sqlite */ DELETE FROM goal_states \
              WHERE goal IN (SELECT value FROM json_each($1))",
            "/* goals::forget, postgres */ DELETE FROM goal_states WHERE goal = ANY($1)",
        ),
        engine.text(
            "/* goals::audit_brakes, sqlite */ INSERT INTO audit (at, who, what, subject, reason, detail) \
             SELECT now, 'trued', 'brake.clear', name, 'the goal went with its file', '{}' FROM brakes, clock \
              WHERE holds AND (name LIKE 'goal:%' OR name LIKE 'removals:%') \
                AND substr(name, instr(name, ':') + 1) IN (SELECT value FROM json_each($1))",
            "/* goals::audit_brakes, postgres */ INSERT INTO audit (at, who, what, subject, reason, detail) \
             SELECT now, 'trued', 'brake.clear', name, 'the goal went with its file', '{}' FROM brakes, clock \
              WHERE holds AND (name LIKE 'goal:%' OR name LIKE 'removals:%') \
                AND substr(name, strpos(name, ':') + 1) = ANY($1)",
        ),
        engine.text(
            "/* goals::forget_brakes, sqlite */ DELETE FROM brakes \
              WHERE (name LIKE 'goal:%' OR name LIKE 'removals:%') \
                AND substr(name, instr(name, ':') + 1) IN (SELECT value FROM json_each($1))",
            "/* goals::forget_brakes, postgres */ DELETE FROM brakes \
              WHERE (name LIKE 'goal:%' OR name LIKE 'removals:%') \
                AND substr(name, strpos(name, ':') + 1) = ANY($1)",
        ),
    ]
}

/// One goal as its file says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Declared {
    /// Its name.
    pub goal: String,
    /// Digest of the text that runs; none: no good version was ever loaded.
    pub digest: Option<String>,
    /// That text; it stays when there is none to take its place.
    pub text: Option<Arc<str>>,
    /// Why the file on disk is not what runs.
    pub file_error: Option<String>,
    /// Digest of the text on disk, where it never came to an end and the version before it runs in its place.
    pub gave_way: Option<String>,
}

/// Locks the row of a goal for what an evaluation found that began at a moment; one that was never declared gets its row
/// here. Returns when the last evaluation that finished began, the database's clock, and how many finished.
///
/// # Errors
/// When the goal was removed since, for nobody would remove it again, or the engine fails.
pub(super) async fn lock(tx: &mut Tx, goal: &str, began_at: Millis) -> Result<(Option<Millis>, Millis, i64)> {
    let doing = "locking a goal";
    let there = within!(&mut *tx, c => sqlx::query_as(
        "/* goals::lock */ UPDATE goal_states SET goal = goal WHERE goal = $1 \
         RETURNING finished_at, (SELECT now FROM clock), finished",
    )
    .bind(goal).fetch_optional(c).await)
    .doing(doing)?;
    if let Some(there) = there {
        return Ok(there);
    }
    // A statement of its own: it sees a removal that the one above had to wait for.
    let made = within!(tx, c => sqlx::query_as(
        "/* goals::make */ INSERT INTO goal_states (goal, state) SELECT $1, 'unknown' FROM clock \
          WHERE NOT EXISTS (SELECT 1 FROM counters WHERE name = 'goals_removed_at' AND value >= $2) \
         ON CONFLICT (goal) DO UPDATE SET goal = excluded.goal \
         RETURNING finished_at, (SELECT now FROM clock), finished",
    )
    .bind(goal).bind(began_at).fetch_optional(c).await)
    .doing(doing)?;
    made.ok_or_else(|| DatabaseError::Refused(format!("goal {goal} was removed while it was evaluated")))
}

/// An evaluation that did not finish: the goal is unknown, nothing else changes.
///
/// # Errors
/// When the goal was removed meanwhile, or the engine fails.
pub async fn record_failure(
    db: &Database,
    goal: &str,
    began_at: Millis,
    took_ms: Millis,
    error: &str,
) -> Result<EvaluationId> {
    let doing = "recording an evaluation that did not finish";
    let mut tx = Tx::begin(db).await?;
    lock(&mut tx, goal, began_at).await?;
    within!(&mut tx, c => sqlx::query(
        "/* goals::record_failure */ UPDATE goal_states SET state = 'unknown', evaluated_at = $2, took_ms = $3, \
            error = $4, failures = failures + 1 WHERE goal = $1",
    )
    .bind(goal).bind(began_at).bind(took_ms).bind(error)
    .execute(c).await.map(drop))
    .doing(doing)?;
    let id = within!(&mut tx, c => sqlx::query_scalar(
        "/* goals::failed_evaluation */ INSERT INTO evaluations \
           (goal, began_at, took_ms, findings, opened, closed, changed, error) \
         VALUES ($1, $2, $3, 0, 0, 0, 0, $4) RETURNING id",
    )
    .bind(goal).bind(began_at).bind(took_ms).bind(error)
    .fetch_one(c).await)
    .doing(doing)?;
    tx.commit().await?;
    Ok(id)
}
