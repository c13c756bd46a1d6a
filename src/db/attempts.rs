//! Attempt lifecycle: admit, claim, renew and finish. Every transition is a compare-and-set on
//! state and epoch.
//!
//! This file contains the dispatcher's and workers' operations on live attempts. See `completion`
//! for how attempts end and how that affects their findings.
use std::cmp::Reverse;

use sqlx::types::Json;
use trued_model::attempt::{Attempt, AttemptState, Plan, Step};
use trued_model::finding::{Deferral, Finding};
use trued_model::id::{AttemptId, FileserverId, FindingId, RepositoryId};
use trued_model::{DurationMs, Timestamp};

use super::rows::{self, AttemptRow};
use super::transaction::{Tx, retrying, within};
use super::values::{Ids, Strings};
use super::{Database, Result, SqlContext, on, on_writer};
use crate::findings::{ActionContext, audit_and_commit};
use completion::{FindingTransition, archive, now};

pub use completion::{cancel_obsolete, finish, has_lost_or_obsolete, preempt, reap_lost};
pub use write_lock::renew_write_lock;

pub(super) use completion::SucceededAttempt;

mod completion;
mod write_lock;

/// Returns all queued and running attempts, including those with expired leases. The concurrency
/// limits bound the result. Attempts with unknown steps are left to the newer version that created
/// them.
///
/// # Errors
/// Fails on a database error.
pub async fn live(db: &Database) -> Result<Vec<Attempt>> {
    let sql = db.engine().sql(
        "/* attempts::live, sqlite */ SELECT id, finding_id, goal, subject, repair, number, \
         state, priority_class, priority, plan, epoch, worker, lease_until, queued_at, \
         started_at, progress FROM attempts WHERE step IN (SELECT value FROM json_each($1)) \
         ORDER BY id",
        "/* attempts::live, postgres */ \
         SELECT id, finding_id, goal, subject, repair, number, state, priority_class, priority, \
         plan, epoch, worker, lease_until, queued_at, started_at, progress FROM attempts \
         WHERE step = ANY($1) ORDER BY id",
    );
    let rows: Vec<AttemptRow> =
        on!(db, p => sqlx::query_as(sql).bind(known_steps()).fetch_all(p).await)
            .sql_context("reading live attempts")?;
    rows::convert_all(rows)
}

/// Returns the repositories that live attempts are modifying on a fileserver, including attempts
/// with unknown steps. Avoids reading plans, because every inventory comparison calls it (about 30
/// times per second in a large fleet).
///
/// # Errors
/// Fails on a database error.
pub async fn repositories_under_repair(
    db: &Database,
    fileserver: FileserverId,
) -> Result<Vec<RepositoryId>> {
    on!(db, p => sqlx::query_scalar(
        "/* attempts::repositories_under_repair */ SELECT repository_id FROM attempts \
          WHERE destination_id = $1 AND repository_id IS NOT NULL",
    )
    .bind(fileserver).fetch_all(p).await)
    .sql_context("reading repositories under repair on a fileserver")
}

/// Names of the steps that this binary supports.
fn known_steps() -> Strings {
    Strings(Step::ALL.iter().map(|step| step.as_str().to_owned()).collect())
}

/// Counts attempts queued since `since`, by second and repair, for the per-minute rate limit.
///
/// # Errors
/// Fails on a database error.
pub async fn started_since(
    db: &Database,
    since: Timestamp,
) -> Result<Vec<(Timestamp, String, i64)>> {
    on!(db, p => sqlx::query_as(
        "/* attempts::started_since */ SELECT queued_at / 1000, repair, count(*) \
         FROM (SELECT queued_at, repair FROM attempts WHERE queued_at >= $1 UNION ALL \
         SELECT queued_at, repair FROM attempt_history WHERE queued_at >= $1) AS started \
         GROUP BY queued_at / 1000, repair ORDER BY queued_at / 1000, repair",
    )
    .bind(since).fetch_all(p).await)
    .sql_context("counting started attempts")
}

/// JSON form of an admitted plan, for the bulk insert.
#[derive(serde::Serialize)]
struct PlanRow<'a> {
    finding_id: i64,
    repository_id: Option<i64>,
    step: &'static str,
    plan: &'a Plan,
    source_id: Option<i64>,
    destination_id: Option<i64>,
    bytes: i64,
    optional: bool,
}

impl<'a> From<&'a (Finding, Plan)> for PlanRow<'a> {
    fn from((finding, plan): &'a (Finding, Plan)) -> Self {
        Self {
            finding_id: finding.id.0,
            repository_id: plan.repository_id.map(|id| id.0),
            step: plan.step.as_str(),
            plan,
            source_id: plan.source_id.map(|id| id.0),
            destination_id: plan.destination_id.map(|id| id.0),
            bytes: plan.bytes,
            optional: plan.step.is_optional(finding.priority),
        }
    }
}

/// Queues an attempt for each plan and marks its finding as running, in one transaction. Skips
/// findings that are no longer ready and subjects that already have an attempt. Returns the new
/// attempts with their findings.
///
/// # Errors
/// Fails on a database error.
pub async fn admit(
    db: &Database,
    admitted: &[(Finding, Plan)],
) -> Result<Vec<(AttemptId, FindingId)>> {
    if admitted.is_empty() {
        return Ok(Vec::new());
    }
    let rows: Vec<PlanRow<'_>> = admitted.iter().map(PlanRow::from).collect();
    retrying!(try_admit(db, &rows).await)
}

async fn try_admit(db: &Database, rows: &[PlanRow<'_>]) -> Result<Vec<(AttemptId, FindingId)>> {
    let context = "admitting attempts";
    // An asynchronous commit is safe: an attempt has no external effect until it is claimed, and
    // the claim's commit also flushes this one.
    let mut tx = Tx::begin_non_durable(db).await?;
    let ready = lock_ready(&mut tx, &Ids(rows.iter().map(|row| row.finding_id).collect())).await?;
    let sql = tx.engine().sql(
        r"/* attempts::admit, sqlite */
          INSERT INTO attempts (finding_id, goal, subject, repository_id, repair, step, number,
                                state, priority_class, priority, optional, plan, source_id,
                                destination_id, bytes, queued_at)
          SELECT f.id, f.goal, f.subject, a.value->>'repository_id', f.repair, a.value->>'step',
                 1 + COALESCE((SELECT max(h.number) FROM attempt_history h
                                WHERE h.finding_id = f.id), 0),
                 'queued', f.priority_class, f.priority, a.value->>'optional', a.value->'plan',
                 a.value->>'source_id', a.value->>'destination_id', a.value->>'bytes',
                 (SELECT now FROM clock)
            FROM json_each($1) AS a
            JOIN findings f ON f.id = a.value->>'finding_id'
           WHERE f.repair IS NOT NULL AND f.id IN (SELECT value FROM json_each($2))
           ORDER BY a.key
              ON CONFLICT DO NOTHING
          RETURNING id, finding_id",
        r"/* attempts::admit, postgres */
          INSERT INTO attempts (finding_id, goal, subject, repository_id, repair, step, number,
                                state, priority_class, priority, optional, plan, source_id,
                                destination_id, bytes, queued_at)
          SELECT f.id, f.goal, f.subject, a.repository_id, f.repair, a.step,
                 1 + COALESCE((SELECT max(h.number) FROM attempt_history h
                                WHERE h.finding_id = f.id), 0),
                 'queued', f.priority_class, f.priority, a.optional, a.plan, a.source_id,
                 a.destination_id, a.bytes, (SELECT now FROM clock)
            FROM ROWS FROM (jsonb_to_recordset($1) AS (
                     finding_id BIGINT, repository_id BIGINT, step TEXT, optional BOOLEAN,
                     plan JSONB, source_id BIGINT, destination_id BIGINT, bytes BIGINT))
                 WITH ORDINALITY AS a (finding_id, repository_id, step, optional, plan, source_id,
                                       destination_id, bytes, place)
            JOIN findings f ON f.id = a.finding_id
           WHERE f.repair IS NOT NULL AND f.id = ANY($2)
           ORDER BY a.place
              ON CONFLICT DO NOTHING
          RETURNING id, finding_id",
    );
    let created: Vec<(AttemptId, FindingId)> = within!(&mut tx, c => sqlx::query_as(sql)
        .bind(Json(rows)).bind(&ready).fetch_all(c).await)
    .sql_context(context)?;
    let running = Ids(created.iter().map(|(_, finding)| finding.0).collect());
    let sql = tx.engine().sql(
        "/* attempts::start_findings, sqlite */ UPDATE findings \
         SET state = 'running', deferral = NULL WHERE id IN (SELECT value FROM json_each($1))",
        "/* attempts::start_findings, postgres */ UPDATE findings \
         SET state = 'running', deferral = NULL WHERE id = ANY($1)",
    );
    within!(&mut tx, c => sqlx::query(sql).bind(&running).execute(c).await.map(drop))
        .sql_context(context)?;
    tx.commit().await?;
    Ok(created)
}

/// Locks and returns those of the given findings that are ready.
async fn lock_ready(tx: &mut Tx, ids: &Ids) -> Result<Ids> {
    let sql = tx.engine().sql(
        "/* attempts::lock_ready, sqlite */ SELECT id FROM findings \
          WHERE id IN (SELECT value FROM json_each($1)) AND state = 'ready'",
        // Forces a lookup by ID: the index of ready findings may be very large.
        "/* attempts::lock_ready, postgres */ SELECT id FROM findings WHERE id = ANY($1) \
         AND state || '' = 'ready' ORDER BY id FOR UPDATE",
    );
    let ready = within!(tx, c => sqlx::query_scalar(sql).bind(ids).fetch_all(c).await);
    Ok(Ids(ready.sql_context("locking ready findings")?))
}

/// Claims up to `limit` queued attempts whose step is in `steps`: due work before optional work,
/// and then by priority. In one transaction, each gets a lease and its repository's incremented
/// repair epoch. An attempt without a repository has its own epoch, incremented on each claim. An
/// attempt whose repository no longer exists ends as stale instead.
///
/// # Errors
/// Fails on a database error.
pub async fn claim(
    db: &Database,
    worker: &str,
    limit: i64,
    lease: DurationMs,
    steps: &[&str],
) -> Result<Vec<Attempt>> {
    let steps = Strings(steps.iter().map(|&step| step.to_owned()).collect());
    if !has_queued(db, &steps).await? {
        return Ok(Vec::new());
    }
    retrying!(try_claim(db, worker, limit, lease, &steps).await)
}

/// Read-only check that avoids a transaction and a write lock. Workers poll every few seconds, and
/// the queue is usually empty.
async fn has_queued(db: &Database, steps: &Strings) -> Result<bool> {
    let sql = db.engine().sql(
        "/* attempts::has_queued, sqlite */ SELECT EXISTS (SELECT 1 FROM attempts \
          WHERE state = 'queued' AND step IN (SELECT value FROM json_each($1)))",
        // Fetches the first row by index. With `EXISTS`, a query planner that expects many matches
        // scans past all finished attempts.
        "/* attempts::has_queued, postgres */ SELECT (SELECT id FROM attempts \
         WHERE state = 'queued' AND step = ANY($1) \
         ORDER BY optional, priority DESC, id LIMIT 1) IS NOT NULL",
    );
    on!(db, p => sqlx::query_scalar(sql).bind(steps).fetch_one(p).await)
        .sql_context("checking for queued attempts")
}

async fn try_claim(
    db: &Database,
    worker: &str,
    limit: i64,
    lease: DurationMs,
    steps: &Strings,
) -> Result<Vec<Attempt>> {
    let context = "claiming attempts";
    let mut tx = Tx::begin(db).await?;
    let sql = tx.engine().sql(
        "/* attempts::choose, sqlite */ SELECT id, step FROM attempts \
          WHERE state = 'queued' AND step IN (SELECT value FROM json_each($1)) \
          ORDER BY optional, priority DESC, id LIMIT $2",
        "/* attempts::choose, postgres */ SELECT id, step FROM attempts WHERE state = 'queued' \
         AND step = ANY($1) ORDER BY optional, priority DESC, id LIMIT $2 FOR UPDATE SKIP LOCKED",
    );
    let selected: Vec<(i64, String)> = within!(&mut tx, c => sqlx::query_as(sql)
        .bind(steps).bind(limit).fetch_all(c).await)
    .sql_context(context)?;
    if selected.is_empty() {
        return Ok(Vec::new());
    }
    let outlives = |step: &str| step.parse().is_ok_and(Step::outlives_repository);
    let outliving = selected.iter().filter(|(_, step)| outlives(step)).map(|(id, _)| *id);
    let outliving = Ids(outliving.collect());
    let selected = Ids(selected.into_iter().map(|(id, _)| id).collect());
    increment_epochs(&mut tx, &selected, &outliving).await?;
    increment_tombstone_epochs(&mut tx, &outliving).await?;
    let rows = assign_to_worker(&mut tx, &selected, &outliving, worker, lease).await?;
    let mut claimed: Vec<Attempt> = rows::convert_all(rows)?;
    let locking =
        claimed.iter().filter(|attempt| attempt.plan.write_lock).map(|attempt| attempt.id.0);
    write_lock::acquire(&mut tx, &Ids(locking.collect()), lease).await?;
    let vanished = Ids(selected
        .0
        .into_iter()
        .filter(|id| claimed.iter().all(|attempt| attempt.id.0 != *id))
        .collect());
    completion::finish_vanished(&mut tx, &vanished).await?;
    tx.commit().await?;
    claimed.sort_by_key(|attempt| (attempt.is_optional(), Reverse(attempt.priority), attempt.id));
    Ok(claimed)
}

/// Increments the repair epoch of each attempt's repository. A repository has at most one live
/// attempt. `outliving` lists the attempts that also run on a removed repository.
async fn increment_epochs(tx: &mut Tx, attempts: &Ids, outliving: &Ids) -> Result<()> {
    let sql = tx.engine().sql(
        r"/* attempts::increment_epochs, sqlite */
          UPDATE repositories SET repair_epoch = repair_epoch + 1
           WHERE id IN (SELECT a.repository_id
                          FROM attempts a JOIN repositories p ON p.id = a.repository_id
                         WHERE a.id IN (SELECT value FROM json_each($1))
                           AND (p.removed_at IS NULL
                                OR a.id IN (SELECT value FROM json_each($2))))",
        r"/* attempts::increment_epochs, postgres */
          UPDATE repositories SET repair_epoch = repair_epoch + 1
           WHERE id = ANY (ARRAY(SELECT a.repository_id
                                   FROM attempts a JOIN repositories p ON p.id = a.repository_id
                                  WHERE a.id = ANY($1)
                                    AND (p.removed_at IS NULL OR a.id = ANY($2))))",
    );
    within!(tx, c => sqlx::query(sql).bind(attempts).bind(outliving).execute(c).await.map(drop))
        .sql_context("incrementing repair epochs")
}

/// Increments the repair epoch in tombstones, so that attempts on deleted repositories are also
/// fenced. `outliving` is usually empty.
async fn increment_tombstone_epochs(tx: &mut Tx, outliving: &Ids) -> Result<()> {
    if outliving.0.is_empty() {
        return Ok(());
    }
    let sql = tx.engine().sql(
        r"/* attempts::increment_tombstone_epochs, sqlite */
          UPDATE tombstones SET repair_epoch = repair_epoch + 1
           WHERE repository_id IN (SELECT repository_id FROM attempts
                                    WHERE id IN (SELECT value FROM json_each($1)))",
        r"/* attempts::increment_tombstone_epochs, postgres */
          UPDATE tombstones SET repair_epoch = repair_epoch + 1
           WHERE repository_id = ANY (ARRAY(SELECT repository_id FROM attempts
                                             WHERE id = ANY($1)))",
    );
    within!(tx, c => sqlx::query(sql).bind(outliving).execute(c).await.map(drop))
        .sql_context("incrementing tombstone repair epochs")
}

/// Assigns the attempts to `worker`, except those whose repository no longer exists.
async fn assign_to_worker(
    tx: &mut Tx,
    selected: &Ids,
    outliving: &Ids,
    worker: &str,
    lease: DurationMs,
) -> Result<Vec<AttemptRow>> {
    let sql = tx.engine().sql(
        r"/* attempts::claim, sqlite */
          UPDATE attempts
             SET state = 'running', worker = $2, progress = NULL,
                 lease_until = (SELECT now FROM clock) + $3, started_at = (SELECT now FROM clock),
                 epoch = COALESCE((SELECT p.repair_epoch FROM repositories p
                                    WHERE p.id = attempts.repository_id),
                                  (SELECT t.repair_epoch FROM tombstones t
                                    WHERE t.repository_id = attempts.repository_id),
                                  epoch + 1)
           WHERE id IN (SELECT value FROM json_each($1)) AND state || '' = 'queued'
             AND (repository_id IS NULL
                  OR EXISTS (SELECT 1 FROM repositories p
                              WHERE p.id = attempts.repository_id
                                AND (p.removed_at IS NULL
                                     OR attempts.id IN (SELECT value FROM json_each($4))))
                  OR (id IN (SELECT value FROM json_each($4))
                      AND EXISTS (SELECT 1 FROM tombstones t
                                   WHERE t.repository_id = attempts.repository_id)))
          RETURNING id, finding_id, goal, subject, repair, number, state, priority_class, priority,
                    plan, epoch, worker, lease_until, queued_at, started_at, progress",
        // Forces a lookup by ID: the index of queued attempts also contains every dead entry since
        // the last vacuum.
        r"/* attempts::claim, postgres */
          UPDATE attempts
             SET state = 'running', worker = $2, progress = NULL,
                 lease_until = (SELECT now FROM clock) + $3, started_at = (SELECT now FROM clock),
                 epoch = COALESCE((SELECT p.repair_epoch FROM repositories p
                                    WHERE p.id = attempts.repository_id),
                                  (SELECT t.repair_epoch FROM tombstones t
                                    WHERE t.repository_id = attempts.repository_id),
                                  epoch + 1)
           WHERE id = ANY($1) AND state || '' = 'queued'
             AND (repository_id IS NULL
                  OR EXISTS (SELECT 1 FROM repositories p
                              WHERE p.id = attempts.repository_id
                                AND (p.removed_at IS NULL OR attempts.id = ANY($4)))
                  OR (id = ANY($4)
                      AND EXISTS (SELECT 1 FROM tombstones t
                                   WHERE t.repository_id = attempts.repository_id)))
          RETURNING id, finding_id, goal, subject, repair, number, state, priority_class, priority,
                    plan, epoch, worker, lease_until, queued_at, started_at, progress",
    );
    within!(tx, c => sqlx::query_as(sql)
        .bind(selected).bind(worker).bind(lease).bind(outliving).fetch_all(c).await)
    .sql_context("claiming attempts")
}

/// Renews the lease and records progress. Returns `false` if the worker no longer owns the attempt.
/// An expired lease is never renewed, even if it has not been reaped yet.
///
/// # Errors
/// Fails on a database error.
pub async fn renew(
    db: &Database,
    id: AttemptId,
    epoch: i64,
    lease: DurationMs,
    progress: Option<&str>,
) -> Result<bool> {
    let renewed = on_writer!(db, p => sqlx::query(
        "/* attempts::renew */ UPDATE attempts SET lease_until = (SELECT now \
         FROM clock) + $3, progress = COALESCE($4, progress) WHERE id = $1 AND epoch = $2 \
         AND state = 'running' AND lease_until >= (SELECT now FROM clock)",
    )
    .bind(id).bind(epoch).bind(lease).bind(progress)
    .execute(p).await.map(|result| result.rows_affected()))
    .sql_context("renewing an attempt's lease")?;
    Ok(renewed == 1)
}

/// Returns whether the attempt is running under `epoch` with an unexpired lease.
///
/// # Errors
/// Fails on a database error.
pub async fn is_lease_valid(db: &Database, id: AttemptId, epoch: i64) -> Result<bool> {
    on!(db, p => sqlx::query_scalar(
        "/* attempts::is_lease_valid */ SELECT EXISTS (SELECT 1 FROM attempts WHERE id = $1 \
         AND epoch = $2 AND state = 'running' AND lease_until >= (SELECT now FROM clock))",
    )
    .bind(id).bind(epoch).fetch_one(p).await)
    .sql_context("checking an attempt's lease")
}

/// Requeues a running attempt under the same attempt number and releases its write lock.
///
/// # Errors
/// Fails on a database error.
pub async fn requeue(db: &Database, id: AttemptId, epoch: i64) -> Result<bool> {
    retrying!(try_requeue(db, id, epoch).await)
}

async fn try_requeue(db: &Database, id: AttemptId, epoch: i64) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let requeued = within!(&mut tx, c => sqlx::query(
        "/* attempts::requeue */ UPDATE attempts SET state = 'queued', worker = NULL, \
           epoch = CASE WHEN repository_id IS NULL THEN epoch ELSE 0 END, \
           lease_until = NULL, started_at = NULL, progress = NULL \
          WHERE id = $1 AND epoch = $2 AND state = 'running'",
    )
    .bind(id).bind(epoch).execute(c).await.map(|result| result.rows_affected()))
    .sql_context("requeueing an attempt")?;
    if requeued != 1 {
        return Ok(false);
    }
    write_lock::release(&mut tx, &Ids(vec![id.0])).await?;
    tx.commit().await?;
    Ok(true)
}

/// Cancels the live attempts of these findings and postpones the findings for `wait`. Workers
/// notice at their next lease renewal. Skips findings that are stuck, held or awaiting
/// re-evaluation. Returns the number of findings affected.
///
/// # Errors
/// Fails on a database error.
pub async fn cancel_and_postpone(
    db: &Database,
    findings: &[FindingId],
    wait: DurationMs,
    actor: ActionContext<'_>,
) -> Result<u64> {
    let ids = Ids(findings.iter().map(|id| id.0).collect());
    retrying!(try_cancel_and_postpone(db, &ids, wait, actor).await)
}

async fn try_cancel_and_postpone(
    db: &Database,
    ids: &Ids,
    wait: DurationMs,
    actor: ActionContext<'_>,
) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let mut live_attempts = lock_by_findings(&mut tx, ids).await?;
    let now = now(&mut tx).await?;
    let until = now.saturating_add(wait);
    let paused = Deferral::Paused {
        by: actor.name.to_owned(),
        until: Some(until),
        reason: actor.reason.to_owned(),
    };
    let attempts = Ids(live_attempts.iter().map(|(attempt, _)| *attempt).collect());
    let message = format!("cancelled by {}: {}", actor.name, actor.reason);
    let next = FindingTransition::waiting(paused.clone(), wait);
    archive(&mut tx, &attempts, AttemptState::Cancelled, &message, 0, &next, now).await?;
    let mut affected: Vec<i64> = live_attempts.drain(..).map(|(_, finding)| finding).collect();
    affected.extend(postpone_findings(&mut tx, ids, &paused, until, &affected).await?);
    audit_and_commit(tx, actor, "backlog.cancel", &affected).await
}

/// Locks the live attempts of these findings and returns `(attempt ID, finding ID)` pairs.
async fn lock_by_findings(tx: &mut Tx, ids: &Ids) -> Result<Vec<(i64, i64)>> {
    let sql = tx.engine().sql(
        "/* attempts::lock_by_findings, sqlite */ SELECT id, finding_id FROM attempts \
          WHERE finding_id IN (SELECT value FROM json_each($1))",
        "/* attempts::lock_by_findings, postgres */ SELECT id, finding_id FROM attempts \
         WHERE finding_id = ANY($1) ORDER BY id FOR UPDATE",
    );
    within!(tx, c => sqlx::query_as(sql).bind(ids).fetch_all(c).await)
        .sql_context("locking the attempts of findings")
}

/// Defers the ready or waiting findings in `ids`, except `excluded`. Returns the IDs changed.
async fn postpone_findings(
    tx: &mut Tx,
    ids: &Ids,
    paused: &Deferral,
    until: Timestamp,
    excluded: &[i64],
) -> Result<Vec<i64>> {
    let sql = tx.engine().sql(
        "/* attempts::defer_findings, sqlite */ UPDATE findings \
         SET state = 'waiting', deferral = $2, next_at = $3 WHERE id IN (SELECT value \
         FROM json_each($1)) AND id NOT IN (SELECT value FROM json_each($4)) \
         AND state IN ('ready', 'waiting') AND repair IS NOT NULL AND repaired_at IS NULL \
         AND eligible_evaluation IS NULL RETURNING id",
        "/* attempts::defer_findings, postgres */ UPDATE findings \
         SET state = 'waiting', deferral = $2, next_at = $3 WHERE id = ANY($1) AND id <> ALL($4) \
         AND state IN ('ready', 'waiting') AND repair IS NOT NULL AND repaired_at IS NULL \
         AND eligible_evaluation IS NULL RETURNING id",
    );
    within!(tx, c => sqlx::query_scalar(sql)
        .bind(ids).bind(Json(paused)).bind(until).bind(Ids(excluded.to_vec())).fetch_all(c).await)
    .sql_context("postponing findings")
}

/// Cancels one live attempt and postpones its finding for `wait`. Returns `false` if the attempt
/// had already ended.
///
/// # Errors
/// Fails on a database error.
pub async fn cancel_one(
    db: &Database,
    id: AttemptId,
    wait: DurationMs,
    actor: ActionContext<'_>,
) -> Result<bool> {
    retrying!(try_cancel_one(db, id, wait, actor).await)
}

async fn try_cancel_one(
    db: &Database,
    id: AttemptId,
    wait: DurationMs,
    actor: ActionContext<'_>,
) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let sql = tx.engine().sql(
        "/* attempts::lock_one, sqlite */ SELECT finding_id FROM attempts WHERE id = $1",
        "/* attempts::lock_one, postgres */ SELECT finding_id FROM attempts \
         WHERE id = $1 FOR UPDATE",
    );
    let finding: Option<i64> =
        within!(&mut tx, c => sqlx::query_scalar(sql).bind(id).fetch_optional(c).await)
            .sql_context("cancelling an attempt")?;
    let Some(finding) = finding else { return Ok(false) };
    let now = now(&mut tx).await?;
    let until = Some(now.saturating_add(wait));
    let paused =
        Deferral::Paused { by: actor.name.to_owned(), until, reason: actor.reason.to_owned() };
    let message = format!("cancelled by {}: {}", actor.name, actor.reason);
    let next = FindingTransition::waiting(paused, wait);
    archive(&mut tx, &Ids(vec![id.0]), AttemptState::Cancelled, &message, 0, &next, now).await?;
    audit_and_commit(tx, actor, "attempt.cancel", &[finding]).await.map(|count| count > 0)
}
