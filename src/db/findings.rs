//! Findings: merging evaluation results, promoting due findings and recording deferrals.
//!
//! No query here reads the whole backlog. A dispatch round reads the head of each priority class by
//! index, and unchanged rows are not written.
use super::rows::{self, FindingRow};
use super::transaction::{Tx, retrying, within};
use super::values::Ids;
use super::{Database, SqlContext, Result, on};
use trued_model::Millis;
use trued_model::finding::{Deferral, Finding, PriorityClass};
use trued_model::id::{FindingId, RepositoryId};
use sqlx::types::Json;

mod merge;
mod paused;
mod oscillation;
mod actions;

pub use merge::{BreakerCheck, FLOOD_THRESHOLD, FindingMerge, MergeParams, MergeSummary};
pub use paused::{hold_goal, release_except};
pub use oscillation::{hold_oscillating, recent_replica_changes};
pub(crate) use actions::audit_and_commit;
pub use actions::{ActionContext, bump, retry};

/// Makes due findings ready: up to `limit` last-replica findings first, then up to `limit` others.
/// Returns their number.
///
/// # Errors
/// Fails on a database error.
pub async fn promote_due(db: &Database, limit: i64) -> Result<u64> {
    // Usually nothing is due, so check without a write lock. Fetch the first row instead of using
    // `EXISTS`: a planner that expects many matches would scan the whole table.
    let due: Option<i64> = on!(db, p => sqlx::query_scalar(
        "/* findings::first_due */ SELECT first.next_at FROM (SELECT next_at FROM findings WHERE state = 'waiting' \
            AND repair IS NOT NULL AND repaired_at IS NULL ORDER BY next_at LIMIT 1) AS first \
          WHERE first.next_at <= (SELECT now FROM clock)",
    )
    .fetch_optional(p).await)
    .sql_context("checking for due findings")?;
    if due.is_some() { retrying!(try_promote(db, limit).await) } else { Ok(0) }
}

async fn try_promote(db: &Database, limit: i64) -> Result<u64> {
    let mut tx = Tx::begin_non_durable(db).await?;
    let last_replicas = promote_last_replicas(&mut tx, limit).await?;
    let sql = tx.engine().sql(
        "/* findings::promote_due, sqlite */ UPDATE findings SET state = 'ready', deferral = NULL \
          WHERE id IN (SELECT id FROM findings WHERE state = 'waiting' AND repair IS NOT NULL \
                          AND repaired_at IS NULL AND next_at <= (SELECT now FROM clock) \
                        ORDER BY next_at LIMIT $1)",
        "/* findings::promote_due, postgres */ UPDATE findings SET state = 'ready', deferral = NULL \
          WHERE id = ANY (ARRAY(SELECT id FROM findings WHERE state = 'waiting' AND repair IS NOT NULL \
                          AND repaired_at IS NULL AND next_at <= (SELECT now FROM clock) \
                        ORDER BY next_at LIMIT $1 FOR UPDATE SKIP LOCKED))",
    );
    let promoted = within!(&mut tx, c => sqlx::query(sql).bind(limit)
        .execute(c).await.map(|result| result.rows_affected()))
    .sql_context("promoting due findings")?;
    tx.commit().await?;
    Ok(last_replicas + promoted)
}

/// Promotes last-replica findings separately, so that other due findings never delay them.
async fn promote_last_replicas(tx: &mut Tx, limit: i64) -> Result<u64> {
    let sql = tx.engine().sql(
        "/* findings::promote_last_replicas, sqlite */ UPDATE findings SET state = 'ready', deferral = NULL \
          WHERE id IN (SELECT id FROM findings WHERE state = 'waiting' AND repair IS NOT NULL \
                          AND repaired_at IS NULL AND lane = -1 AND next_at <= (SELECT now FROM clock) \
                        ORDER BY next_at LIMIT $1)",
        "/* findings::promote_last_replicas, postgres */ UPDATE findings SET state = 'ready', deferral = NULL \
          WHERE id = ANY (ARRAY(SELECT id FROM findings WHERE state = 'waiting' AND repair IS NOT NULL \
                          AND repaired_at IS NULL AND lane = -1 AND next_at <= (SELECT now FROM clock) \
                        ORDER BY next_at LIMIT $1 FOR UPDATE SKIP LOCKED))",
    );
    within!(tx, c => sqlx::query(sql).bind(limit).execute(c).await.map(|result| result.rows_affected()))
        .sql_context("promoting due last-replica findings")
}

/// Returns each `(priority class, repair)` pair that has ready findings, ordered by class ID and
/// then repair name.
///
/// # Errors
/// Fails on a database error.
pub async fn ready_classes(db: &Database) -> Result<Vec<(PriorityClass, String)>> {
    // Skip scan: one or two index lookups per pair, regardless of the number of findings.
    let sql = db.engine().sql(
        "/* findings::ready_classes, sqlite */ WITH RECURSIVE firsts (id) AS ( \
           SELECT (SELECT id FROM findings WHERE state = 'ready' AND repair IS NOT NULL ORDER BY lane, repair LIMIT 1) \
           UNION ALL \
           SELECT COALESCE( \
                    (SELECT n.id FROM findings n WHERE n.state = 'ready' AND n.lane = f.lane AND n.repair > f.repair \
                      ORDER BY n.repair LIMIT 1), \
                    (SELECT n.id FROM findings n WHERE n.state = 'ready' AND n.lane > f.lane AND n.repair IS NOT NULL \
                      ORDER BY n.lane, n.repair LIMIT 1)) \
             FROM firsts CROSS JOIN findings f WHERE f.id = firsts.id) \
         SELECT f.lane, f.repair FROM firsts CROSS JOIN findings f WHERE f.id = firsts.id",
        "/* findings::ready_classes, postgres */ WITH RECURSIVE firsts (lane, repair) AS ( \
           (SELECT lane, repair FROM findings WHERE state = 'ready' AND repair IS NOT NULL ORDER BY lane, repair LIMIT 1) \
           UNION ALL \
           SELECT n.lane, n.repair FROM firsts l CROSS JOIN LATERAL \
                  (SELECT f.lane, f.repair FROM findings f WHERE f.state = 'ready' AND f.repair IS NOT NULL \
                      AND (f.lane, f.repair) > (l.lane, l.repair) ORDER BY f.lane, f.repair LIMIT 1) n) \
         SELECT lane, repair FROM firsts",
    );
    let classes: Vec<(i64, String)> = on!(db, p => sqlx::query_as(sql).fetch_all(p).await)
        .sql_context("listing priority classes with ready findings")?;
    Ok(classes.into_iter().map(|(class, repair)| (PriorityClass::from_sql(class), repair)).collect())
}

/// Returns the union of the `by_priority` most urgent and the `oldest` oldest ready findings of one
/// priority class, across repairs. Sorts all ready findings in the class, so do not call it from a
/// control loop.
///
/// # Errors
/// Fails on a database error.
pub async fn class_head(db: &Database, class: PriorityClass, by_priority: i64, oldest: i64) -> Result<Vec<Finding>> {
    let rows: Vec<FindingRow> = on!(db, p => sqlx::query_as(
        "/* findings::class_head */ SELECT id, goal, subject, repair, lane, priority, reason, hints, evidence, \
                opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at \
           FROM findings WHERE id IN ( \
             SELECT id FROM (SELECT id FROM findings WHERE state = 'ready' AND lane = $1 \
                              ORDER BY priority DESC, id LIMIT $2) AS urgent \
             UNION \
             SELECT id FROM (SELECT id FROM findings WHERE state = 'ready' AND lane = $1 \
                              ORDER BY id LIMIT $3) AS old) \
          ORDER BY priority DESC, id",
    )
    .bind(class.to_sql()).bind(by_priority).bind(oldest).fetch_all(p).await)
    .sql_context("reading the head of a priority class")?;
    rows::convert_all(rows)
}

#[derive(serde::Serialize)]
struct ClassRow<'a> {
    priority_class: i64,
    repair: &'a str,
}

/// Returns the `by_priority` most urgent and the `oldest` oldest ready findings of each `(priority
/// class, repair)` pair, in no particular order. Uses one statement, because there is a class per
/// fileserver.
///
/// # Errors
/// Fails on a database error.
pub async fn class_heads(
    db: &Database,
    classes: &[(PriorityClass, String)],
    by_priority: i64,
    oldest: i64,
) -> Result<Vec<Finding>> {
    // CROSS JOIN fixes the join order, so each pair reads only as many index entries as it returns.
    let sql = db.engine().sql(
        "/* findings::class_heads, sqlite */ SELECT id, goal, subject, repair, lane, priority, reason, hints, evidence, \
                opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at \
           FROM findings WHERE id IN ( \
             SELECT f.id FROM json_each($1) l CROSS JOIN findings f \
              WHERE f.id IN (SELECT u.id FROM findings u WHERE u.state = 'ready' AND u.lane = l.value->>'lane' \
                                AND u.repair = l.value->>'repair' ORDER BY u.priority DESC, u.id LIMIT $2) \
             UNION \
             SELECT f.id FROM json_each($1) l CROSS JOIN findings f \
              WHERE f.id IN (SELECT o.id FROM findings o WHERE o.state = 'ready' AND o.lane = l.value->>'lane' \
                                AND o.repair = l.value->>'repair' ORDER BY o.id LIMIT $3))",
        "/* findings::class_heads, postgres */ SELECT id, goal, subject, repair, lane, priority, reason, hints, evidence, \
                opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at \
           FROM findings WHERE id = ANY (ARRAY( \
             SELECT f.id FROM jsonb_to_recordset($1) AS l (lane BIGINT, repair TEXT) CROSS JOIN LATERAL \
                    (SELECT u.id FROM findings u WHERE u.state = 'ready' AND u.lane = l.lane AND u.repair = l.repair \
                      ORDER BY u.priority DESC, u.id LIMIT $2) f \
             UNION \
             SELECT f.id FROM jsonb_to_recordset($1) AS l (lane BIGINT, repair TEXT) CROSS JOIN LATERAL \
                    (SELECT o.id FROM findings o WHERE o.state = 'ready' AND o.lane = l.lane AND o.repair = l.repair \
                      ORDER BY o.id LIMIT $3) f))",
    );
    let classes: Vec<ClassRow<'_>> =
        classes.iter().map(|(class, repair)| ClassRow { priority_class: class.to_sql(), repair }).collect();
    let rows: Vec<FindingRow> = on!(db, p => sqlx::query_as(sql)
        .bind(Json(&classes)).bind(by_priority).bind(oldest).fetch_all(p).await)
    .sql_context("reading the heads of priority classes")?;
    rows::convert_all(rows)
}

#[derive(serde::Serialize)]
struct CursorRow<'a> {
    priority_class: i64,
    repair: &'a str,
    past: FindingId,
}

/// Returns up to `limit` ready findings after the cursor of each `(priority class, repair)` pair,
/// in no particular order.
///
/// # Errors
/// Fails on a database error.
pub async fn ready_after(db: &Database, cursors: &[((PriorityClass, String), FindingId)], limit: i64) -> Result<Vec<Finding>> {
    let sql = db.engine().sql(
        "/* findings::ready_after, sqlite */ SELECT id, goal, subject, repair, lane, priority, reason, hints, evidence, \
                opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at \
           FROM findings WHERE id IN ( \
             SELECT f.id FROM json_each($1) l CROSS JOIN findings f \
              WHERE f.id IN (SELECT o.id FROM findings o WHERE o.state = 'ready' AND o.lane = l.value->>'lane' \
                                AND o.repair = l.value->>'repair' AND o.id > l.value->>'past' ORDER BY o.id LIMIT $2))",
        "/* findings::ready_after, postgres */ SELECT id, goal, subject, repair, lane, priority, reason, hints, evidence, \
                opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at \
           FROM findings WHERE id = ANY (ARRAY( \
             SELECT f.id FROM jsonb_to_recordset($1) AS l (lane BIGINT, repair TEXT, past BIGINT) CROSS JOIN LATERAL \
                    (SELECT o.id FROM findings o WHERE o.state = 'ready' AND o.lane = l.lane AND o.repair = l.repair \
                        AND o.id > l.past ORDER BY o.id LIMIT $2) f))",
    );
    let cursors: Vec<CursorRow<'_>> = cursors
        .iter()
        .map(|((class, repair), ready_after)| CursorRow { priority_class: class.to_sql(), repair, past: *ready_after })
        .collect();
    let rows: Vec<FindingRow> = on!(db, p => sqlx::query_as(sql)
        .bind(Json(&cursors)).bind(limit).fetch_all(p).await)
    .sql_context("reading further ready findings")?;
    rows::convert_all(rows)
}

#[derive(serde::Serialize)]
struct DeferredRow<'a> {
    id: i64,
    deferral: &'a Deferral,
    until: Option<Millis>,
}

/// Records why findings are deferred, skipping unchanged reasons. A finding with a timestamp waits
/// until then; one without stays ready. Ignores findings that are no longer ready.
///
/// # Errors
/// Fails on a database error.
pub async fn defer(db: &Database, deferred: &[(FindingId, Deferral, Option<Millis>)]) -> Result<u64> {
    if deferred.is_empty() {
        return Ok(0);
    }
    let rows: Vec<DeferredRow<'_>> = deferred
        .iter()
        .map(|(id, deferral, until)| DeferredRow { id: id.0, deferral, until: *until })
        .collect();
    retrying!(try_defer(db, &rows).await)
}

async fn try_defer(db: &Database, rows: &[DeferredRow<'_>]) -> Result<u64> {
    let mut tx = Tx::begin_non_durable(db).await?;
    // Forces a lookup by ID: the index of ready findings may be very large.
    let sql = tx.engine().sql(
        "/* findings::defer, sqlite */ UPDATE findings SET deferral = d.deferral, \
           state = CASE WHEN d.until IS NULL THEN findings.state ELSE 'waiting' END, \
           next_at = COALESCE(d.until, findings.next_at) \
          FROM (SELECT value->>'id' AS id, value->'deferral' AS deferral, value->>'until' AS until \
                  FROM json_each($1)) AS d \
         WHERE findings.id = d.id AND findings.state = 'ready' \
           AND (findings.deferral IS DISTINCT FROM d.deferral OR d.until IS NOT NULL)",
        "/* findings::defer, postgres */ UPDATE findings SET deferral = d.deferral, \
           state = CASE WHEN d.until IS NULL THEN findings.state ELSE 'waiting' END, \
           next_at = COALESCE(d.until, findings.next_at) \
          FROM jsonb_to_recordset($1) AS d (id BIGINT, deferral JSONB, until BIGINT) \
         WHERE findings.id = d.id AND findings.state || '' = 'ready' \
           AND (findings.deferral IS DISTINCT FROM d.deferral OR d.until IS NOT NULL)",
    );
    let written = within!(&mut tx, c => sqlx::query(sql).bind(Json(rows))
        .execute(c).await.map(|result| result.rows_affected()))
    .sql_context("recording deferrals")?;
    tx.commit().await?;
    Ok(written)
}

/// Returns up to `limit` ready findings for these repositories. They may take precedence over a
/// finding whose attempts were unsuccessful.
///
/// # Errors
/// Fails on a database error.
pub async fn ready_for_repositories(db: &Database, ids: &[RepositoryId], limit: i64) -> Result<Vec<Finding>> {
    let sql = db.engine().sql(
        "/* findings::ready_for_repositories, sqlite */ SELECT id, goal, subject, repair, lane, priority, reason, hints, evidence, \
                opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at \
           FROM findings WHERE repository_id IN (SELECT value FROM json_each($1)) AND state = 'ready' \
          ORDER BY id LIMIT $2",
        "/* findings::ready_for_repositories, postgres */ SELECT id, goal, subject, repair, lane, priority, reason, hints, evidence, \
                opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at \
           FROM findings WHERE repository_id = ANY($1) AND state = 'ready' ORDER BY id LIMIT $2",
    );
    let ids = Ids(ids.iter().map(|id| id.0).collect());
    let rows: Vec<FindingRow> = on!(db, p => sqlx::query_as(sql).bind(&ids).bind(limit).fetch_all(p).await)
        .sql_context("reading ready findings of repositories")?;
    rows::convert_all(rows)
}

/// Returns an open finding by ID.
///
/// # Errors
/// Fails on a database error.
pub async fn by_id(db: &Database, id: FindingId) -> Result<Option<Finding>> {
    let row: Option<FindingRow> = on!(db, p => sqlx::query_as(
        "/* findings::by_id */ SELECT id, goal, subject, repair, lane, priority, reason, hints, evidence, \
                opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at \
           FROM findings WHERE id = $1",
    )
    .bind(id).fetch_optional(p).await)
    .sql_context("reading a finding")?;
    row.map(Finding::try_from).transpose()
}

/// Returns the open findings for a repository and its replicas.
///
/// # Errors
/// Fails on a database error.
pub async fn for_repository(db: &Database, id: RepositoryId) -> Result<Vec<Finding>> {
    let rows: Vec<FindingRow> = on!(db, p => sqlx::query_as(
        "/* findings::for_repository */ SELECT id, goal, subject, repair, lane, priority, reason, hints, evidence, \
                opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at \
           FROM findings WHERE repository_id = $1 ORDER BY id",
    )
    .bind(id).fetch_all(p).await)
    .sql_context("reading a repository's findings")?;
    rows::convert_all(rows)
}
