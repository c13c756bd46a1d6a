//! The temporary table of one evaluation's rows.
//!
//! It is filled in the order of arrival and indexed once it is whole: a tree that
//! is kept while rows come in grows out of the engine's small cache of temporary pages,
//! and each row is then dearer than the one before.
use crate::database::transaction::{Tx, within};
use crate::database::{DatabaseError, Doing, Engine, Result};
use crate::model::finding::{Exception, Hints, Lane, ONCE};
use sqlx::types::Json;

/// From so many rows on the planner needs statistics of it.
const LARGE: i64 = 1_000;

#[derive(serde::Serialize)]
struct Incoming<'a> {
    subject: String,
    repository_id: Option<i64>,
    fileserver_id: Option<i64>,
    lane: i64,
    priority: i32,
    reason: Option<&'a str>,
    hints: &'a Hints,
    evidence: &'a serde_json::Map<String, serde_json::Value>,
}

impl<'a> Incoming<'a> {
    fn new(row: &'a Exception, last_copies: bool) -> Self {
        let fileserver = row.subject.fileserver();
        let lane = match fileserver {
            _ if last_copies => Lane::Last,
            Some(id) => Lane::Fileserver(id),
            None => Lane::Common,
        };
        Self {
            subject: row.subject.to_string(),
            repository_id: row.subject.repository().map(|id| id.0),
            fileserver_id: fileserver.map(|id| id.0),
            lane: lane.to_sql(),
            priority: row.priority,
            reason: row.reason.as_deref(),
            hints: &row.hints,
            evidence: &row.evidence,
        }
    }
}

/// Makes it, empty.
pub(super) async fn make(tx: &mut Tx) -> Result<()> {
    // A merge that broke off between its two commits left one on its connection.
    forget(tx).await?;
    let text = tx.engine().text(
        "/* findings::collect, sqlite */ CREATE TEMP TABLE incoming (arrival INTEGER PRIMARY KEY, \
                subject TEXT NOT NULL, repository_id BIGINT, fileserver_id BIGINT, lane BIGINT NOT NULL, \
                priority INTEGER NOT NULL, reason TEXT, hints TEXT NOT NULL, evidence TEXT NOT NULL)",
        "/* findings::collect, postgres */ CREATE TEMP TABLE incoming ( \
                subject TEXT NOT NULL, repository_id BIGINT, fileserver_id BIGINT, lane BIGINT NOT NULL, \
                priority INTEGER NOT NULL, reason TEXT, hints JSONB NOT NULL, evidence JSONB NOT NULL)",
    );
    within!(tx, c => sqlx::query(text).persistent(false).execute(c).await.map(drop))
        .doing("making a table for an evaluation's rows")
}

/// Takes it away from a connection that goes back to its pool; `SQLite`'s is closed.
pub(super) async fn forget(tx: &mut Tx) -> Result<()> {
    if tx.engine() == Engine::Sqlite {
        return Ok(());
    }
    let text = "/* findings::forget_rows, postgres */ DISCARD TEMP";
    within!(tx, c => sqlx::query(text).execute(c).await.map(drop)).doing("forgetting an evaluation's rows")
}

/// Adds rows, and tells how many. `known_to`: only those that are findings of this goal already.
pub(super) async fn add(
    tx: &mut Tx,
    rows: &[Exception],
    last_copies: bool,
    known_to: Option<&str>,
) -> Result<u64> {
    let doing = "collecting an evaluation's rows";
    let rows: Vec<_> = rows.iter().map(|row| Incoming::new(row, last_copies)).collect();
    let Tx::Postgres(transaction, leash) = tx else {
        return within!(tx, c => sqlx::query(
            "/* findings::add, sqlite */ INSERT INTO incoming (subject, repository_id, fileserver_id, lane, \
                    priority, reason, hints, evidence) \
             SELECT value->>'subject', value->>'repository_id', value->>'fileserver_id', value->>'lane', \
                    value->>'priority', value->>'reason', value->'hints', value->'evidence' \
               FROM json_each($1) WHERE $2 IS NULL \
                 OR EXISTS (SELECT 1 FROM findings f WHERE f.goal = $2 AND f.subject = value->>'subject')",
        )
        .bind(Json(&rows)).bind(known_to).execute(c).await.map(|done| done.rows_affected()))
        .doing(doing);
    };
    // An array for each column: out of one document the server would turn each value into text and back.
    let (hints, hints_at) = runs(rows.iter().map(|row| Json(row.hints)));
    let (evidence, evidence_at) = runs(rows.iter().map(|row| Json(row.evidence)));
    let added = sqlx::query(
        "/* findings::add, postgres */ INSERT INTO incoming (subject, repository_id, fileserver_id, lane, \
                priority, reason, hints, evidence) \
         SELECT subject, repository_id, fileserver_id, lane, priority, reason, \
                (CAST($10 AS JSONB[]))[hints_at], (CAST($11 AS JSONB[]))[evidence_at] \
           FROM (SELECT unnest(CAST($1 AS TEXT[])), unnest(CAST($2 AS BIGINT[])), unnest(CAST($3 AS BIGINT[])), \
                        unnest(CAST($4 AS BIGINT[])), unnest(CAST($5 AS INTEGER[])), unnest(CAST($6 AS TEXT[])), \
                        unnest(CAST($7 AS INTEGER[])), unnest(CAST($8 AS INTEGER[]))) \
             AS i (subject, repository_id, fileserver_id, lane, priority, reason, hints_at, evidence_at) \
          WHERE CAST($9 AS TEXT) IS NULL \
             OR EXISTS (SELECT 1 FROM findings f WHERE f.goal = $9 AND f.subject = i.subject)",
    )
    .bind(column(&rows, |row| row.subject.as_str()))
    .bind(column(&rows, |row| row.repository_id))
    .bind(column(&rows, |row| row.fileserver_id))
    .bind(column(&rows, |row| row.lane))
    .bind(column(&rows, |row| row.priority))
    .bind(column(&rows, |row| row.reason))
    .bind(hints_at)
    .bind(evidence_at)
    .bind(known_to)
    .bind(hints)
    .bind(evidence);
    leash.hold(added.execute(&mut **transaction)).await.map(|done| done.rows_affected()).doing(doing)
}

fn column<'a, T>(rows: &'a [Incoming<'a>], of: impl Fn(&'a Incoming<'a>) -> T) -> Vec<T> {
    rows.iter().map(of).collect()
}

/// The values without those that repeat the one before, and the place of each among these, from 1. The rows of a flood have
/// the same documents, which the server then reads once for a batch.
fn runs<T: PartialEq>(values: impl Iterator<Item = T>) -> (Vec<T>, Vec<i32>) {
    let (mut kept, mut places, mut place) = (Vec::new(), Vec::new(), 0);
    for value in values {
        if kept.last() != Some(&value) {
            kept.push(value);
            place += 1;
        }
        places.push(place);
    }
    (kept, places)
}

/// Indexes the rows once they are all there, which finds a subject that came twice, and lets the planner know them.
pub(super) async fn index(tx: &mut Tx, kept: i64) -> Result<()> {
    tx.savepoint("SAVEPOINT indexing").await?;
    let indexed = within!(&mut *tx, c => sqlx::query(
        "/* findings::index */ CREATE UNIQUE INDEX incoming_by_subject ON incoming (subject)",
    )
    .persistent(false).execute(c).await.map(drop));
    match indexed {
        Err(error) if is_twice(&error) => return Err(twice(tx).await?),
        other => other.doing("indexing an evaluation's rows")?,
    }
    let Tx::Postgres(transaction, _) = tx else { return Ok(()) };
    if kept < LARGE {
        return Ok(());
    }
    sqlx::query("/* findings::analyze, postgres */ ANALYZE incoming")
        .persistent(false)
        .execute(&mut **transaction)
        .await
        .map(drop)
        .doing("analyzing an evaluation's rows")
}

/// `PostgreSQL` learns late how many findings a goal has: by what it knew, it looked each of 380,000 rows up, three
/// times. Both sides of joins with this table are whole sets, so they are hashed whatever it believes.
pub(super) async fn plan_for_sets(tx: &mut Tx) -> Result<()> {
    let Tx::Postgres(transaction, _) = tx else { return Ok(()) };
    sqlx::query(
        "/* findings::plan, postgres */ SELECT set_config('enable_nestloop', 'off', true), \
                set_config('work_mem', '64MB', true), set_config('jit', 'off', true)",
    )
    .execute(&mut **transaction)
    .await
    .map(drop)
    .doing("beginning a merge")
}

/// Whether an index found one value in two rows: PostgreSQL's code, and SQLite's.
fn is_twice(error: &sqlx::Error) -> bool {
    let code = error.as_database_error().and_then(sqlx::error::DatabaseError::code);
    matches!(code.as_deref(), Some("23505" | "2067"))
}

/// Which subject it was that came twice.
async fn twice(tx: &mut Tx) -> Result<DatabaseError> {
    tx.savepoint("ROLLBACK TO SAVEPOINT indexing").await?;
    let twice: Option<String> = within!(tx, c => sqlx::query_scalar(
        "/* findings::twice */ SELECT subject FROM incoming GROUP BY subject HAVING count(*) > 1 LIMIT 1",
    )
    .persistent(false).fetch_optional(c).await)
    .doing("looking for a subject that came twice")?;
    let subject = twice.as_deref().unwrap_or("a subject");
    Ok(DatabaseError::Refused(format!("{subject} was returned twice in one evaluation: {ONCE}")))
}
