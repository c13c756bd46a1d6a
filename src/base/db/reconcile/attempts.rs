//! Attempt lifecycle: enqueue, claim, renew and finish. Every transition is a compare-and-set on
//! state and epoch.
//!
//! This file contains the dispatcher's and workers' operations on live attempts. See `completion`
//! for how attempts end and how that affects their findings.

use std::cmp::Reverse;
use std::time::Duration;

use sqlx::types::Json;
use trued_model::attempt::{Assignment, Attempt, AttemptState};
use trued_model::audit::AuditAction;
use trued_model::finding::{Deferral, Finding};
use trued_model::id::{AttemptId, FileserverId, FindingId, RepositoryId};
use trued_model::step::Step;
use trued_model::{ByteSize, Millis, Timestamp};

use super::findings::{ActionContext, audit_and_commit};
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::{Ids, Strings};
use crate::storage::guards::IS_LEASE_VALID;
use crate::{Database, Result};
use completion::{Ending, FindingTransition, archive};

pub use completion::{
    CleanupNeeded, cancel_obsolete, finish, has_lost_or_obsolete, preempt, reap_lost,
};
pub use write_lock::renew_write_lock;

mod completion;
mod write_lock;

/// Returns all queued and running attempts, including those with expired leases. The concurrency
/// limits bound the result. Attempts with unknown steps are left to the newer version that created
/// them.
pub async fn live(db: &Database) -> Result<Vec<Attempt>> {
    let sql = r"/* attempts::live */
        SELECT id, finding_id, goal, subject, repair, number, state, priority_class, priority,
               plan, epoch, worker, lease_until, queued_at, started_at, progress
          FROM attempts
         WHERE step {IN $1}
         ORDER BY id";
    db.read(sql).bind(known_steps()).fetch_all().await
}

/// Returns whether a live attempt copies a repository that has too few healthy replicas.
pub async fn is_restoring(db: &Database) -> Result<bool> {
    let sql = r"/* attempts::is_restoring */
        SELECT EXISTS (
          SELECT 1
            FROM attempts a
           WHERE a.source_id IS NOT NULL AND a.destination_id IS NOT NULL
             AND (SELECT count(*) FROM healthy_replicas h WHERE h.repository_id = a.repository_id)
               < (SELECT p.replication_factor FROM repositories p WHERE p.id = a.repository_id))";
    db.read(sql).scalar().await
}

/// Returns whether a repair has rebuilt the repository from remains or a backup since then.
pub async fn was_restored(db: &Database, id: RepositoryId, since: Timestamp) -> Result<bool> {
    let sql = r"/* attempts::was_restored */
        SELECT EXISTS (SELECT 1
                         FROM attempt_history
                        WHERE repository_id = $1
                          AND finished_at >= $2
                          AND step = $3
                          AND outcome = 'succeeded')";
    db.read(sql).bind(id).bind(since).bind(Step::Restore.as_str()).scalar().await
}

/// Returns the repositories that live attempts are modifying on a fileserver, including attempts
/// with unknown steps. Avoids reading assignments, because every inventory comparison calls it
/// (about 30 times per second in a large fleet).
pub async fn repositories_under_repair(
    db: &Database,
    fileserver: FileserverId,
) -> Result<Vec<RepositoryId>> {
    db.read(
        r"/* attempts::repositories_under_repair */
          SELECT repository_id
            FROM attempts
           WHERE destination_id = $1 AND repository_id IS NOT NULL",
    )
    .bind(fileserver)
    .scalars()
    .await
}

/// Names of the steps that this binary supports.
fn known_steps() -> Strings {
    Strings(Step::ALL.iter().map(|step| step.as_str().to_owned()).collect())
}

/// The attempts of one repair that were queued in one second.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct StartCount {
    /// Seconds since the epoch.
    pub second: i64,
    pub repair: String,
    pub count: i64,
}

/// Counts attempts queued since `since`, by second and repair, for the per-minute rate limit.
pub async fn started_since(db: &Database, since: Timestamp) -> Result<Vec<StartCount>> {
    // `queued_at` is in milliseconds. One in the future predates a backward clock step.
    db.read(
        r"/* attempts::started_since */
          SELECT queued_at / 1000 AS second, repair, count(*) AS count
            FROM (SELECT queued_at, repair
                    FROM attempts
                   WHERE queued_at BETWEEN $1 AND (SELECT now FROM clock)
                   UNION ALL
                  SELECT queued_at, repair
                    FROM attempt_history
                   WHERE queued_at BETWEEN $1 AND (SELECT now FROM clock)) AS started
           GROUP BY queued_at / 1000, repair
           ORDER BY queued_at / 1000, repair",
    )
    .bind(since)
    .fetch_all()
    .await
}

/// JSON form of an assignment, for the bulk insert.
#[derive(serde::Serialize)]
struct AssignmentRow<'a> {
    /// Attempts get their IDs in this order.
    place: usize,
    finding_id: FindingId,
    repository_id: Option<RepositoryId>,
    step: &'static str,
    #[serde(rename = "plan")]
    assignment: &'a Assignment,
    source_id: Option<FileserverId>,
    destination_id: Option<FileserverId>,
    bytes: ByteSize,
    optional: bool,
}

impl<'a> AssignmentRow<'a> {
    fn new((place, (finding, assignment)): (usize, &'a (Finding, Assignment))) -> Self {
        Self {
            place,
            finding_id: finding.id,
            repository_id: assignment.repository_id,
            step: assignment.step.as_str(),
            assignment,
            source_id: assignment.source_id,
            destination_id: assignment.destination_id,
            bytes: assignment.bytes,
            optional: assignment.step.is_optional(finding.priority),
        }
    }
}

/// Queues an attempt for each assignment and marks its finding as running, in one transaction.
/// Skips findings that are no longer ready and subjects that already have an attempt. Returns the
/// new attempts with their findings.
pub async fn enqueue(
    db: &Database,
    assigned: &[(Finding, Assignment)],
) -> Result<Vec<(AttemptId, FindingId)>> {
    if assigned.is_empty() {
        return Ok(Vec::new());
    }
    let rows: Vec<AssignmentRow<'_>> =
        assigned.iter().enumerate().map(AssignmentRow::new).collect();
    retry_conflicts(|| try_enqueue(db, &rows)).await
}

async fn try_enqueue(
    db: &Database,
    rows: &[AssignmentRow<'_>],
) -> Result<Vec<(AttemptId, FindingId)>> {
    // An asynchronous commit is safe: an attempt has no external effect until it is claimed, and
    // the claim's commit also flushes this one.
    let mut tx = Tx::begin_non_durable(db).await?;
    let findings = Ids(rows.iter().map(|row| row.finding_id.0).collect());
    let ready = lock_ready(&mut tx, &findings).await?;

    let sql = r"/* attempts::enqueue */
        INSERT INTO attempts (finding_id, goal, subject, repository_id, repair, step, number,
                              state, priority_class, priority, optional, plan, source_id,
                              destination_id, bytes, queued_at)
        SELECT f.id, f.goal, f.subject, a.repository_id, f.repair, a.step,
               1 + COALESCE((SELECT max(h.number)
                               FROM attempt_history h
                              WHERE h.finding_id = f.id),
                            0),
               'queued', f.priority_class, f.priority, a.optional, a.plan, a.source_id,
               a.destination_id, a.bytes, (SELECT now FROM clock)
          FROM {ROWS $1 AS a (place BIGINT, finding_id BIGINT, repository_id BIGINT, step TEXT,
                              optional BOOLEAN, plan JSONB, source_id BIGINT,
                              destination_id BIGINT, bytes BIGINT)}
          JOIN findings f ON f.id = a.finding_id
         WHERE f.repair IS NOT NULL AND f.id {IN $2}
         ORDER BY a.place
            ON CONFLICT DO NOTHING
        RETURNING id, finding_id";
    let created: Vec<(AttemptId, FindingId)> =
        tx.query(sql).bind(Json(rows)).bind(&ready).fetch_all().await?;

    let running = Ids(created.iter().map(|(_, finding)| finding.0).collect());
    mark_running(&mut tx, &running).await?;
    tx.commit().await?;
    Ok(created)
}

async fn mark_running(tx: &mut Tx, findings: &Ids) -> Result<()> {
    let sql = r"/* attempts::start_findings */
        UPDATE findings
           SET state = 'running', deferral = NULL
         WHERE id {IN $1}";
    tx.query(sql).bind(findings).execute().await?;
    Ok(())
}

/// Locks and returns those of the given findings that are ready.
async fn lock_ready(tx: &mut Tx, ids: &Ids) -> Result<Ids> {
    // Forces a lookup by ID: the index of ready findings may be very large.
    let sql = r"/* attempts::lock_ready */
        SELECT id
          FROM findings
         WHERE id {IN $1} AND state {postgres: || ''} = 'ready'
         {postgres: ORDER BY id}
          {FOR UPDATE}";
    let ready = tx.query(sql).bind(ids).scalars().await?;
    Ok(Ids(ready))
}

/// Claims up to `limit` queued attempts whose step is in `steps`: due work before optional work,
/// and then by priority. In one transaction, each gets a lease and its repository's incremented
/// repair epoch. An attempt without a repository has its own epoch, incremented on each claim. An
/// attempt whose repository no longer exists ends as stale instead.
pub async fn claim(
    db: &Database,
    worker: &str,
    limit: i64,
    lease: Duration,
    steps: &[&str],
) -> Result<Vec<Attempt>> {
    claim_admitted(db, worker, limit, lease, steps, |_| true).await
}

/// Like [`claim`], but offers each attempt's step to `admit`, in order, and leaves the attempt
/// queued if that returns `false`. A transaction that is retried starts with a new copy of `admit`.
pub async fn claim_admitted(
    db: &Database,
    worker: &str,
    limit: i64,
    lease: Duration,
    steps: &[&str],
    admit: impl FnMut(Step) -> bool + Copy + Send + Sync,
) -> Result<Vec<Attempt>> {
    let steps = Strings(steps.iter().map(|&step| step.to_owned()).collect());
    if limit == 0 || !has_queued(db, &steps).await? {
        return Ok(Vec::new());
    }
    retry_conflicts(|| try_claim(db, worker, limit, lease, &steps, admit)).await
}

/// Read-only check that avoids a transaction and a write lock. Workers poll frequently, and the
/// queue is usually empty.
async fn has_queued(db: &Database, steps: &Strings) -> Result<bool> {
    // Fetches the first row by index. With `EXISTS`, a query planner that expects many matches
    // scans past all finished attempts.
    let sql = r"/* attempts::has_queued */
        SELECT (SELECT id
                  FROM attempts
                 WHERE state = 'queued'
                   AND step {IN $1}
                 {postgres: ORDER BY optional, priority DESC, id}
                 LIMIT 1) IS NOT NULL";
    db.read(sql).bind(steps).scalar().await
}

async fn try_claim(
    db: &Database,
    worker: &str,
    limit: i64,
    lease: Duration,
    steps: &Strings,
    mut admit: impl FnMut(Step) -> bool + Send,
) -> Result<Vec<Attempt>> {
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* attempts::choose */
        SELECT id, step
          FROM attempts
         WHERE state = 'queued'
           AND step {IN $1}
         ORDER BY optional, priority DESC, id
         LIMIT $2
          {FOR UPDATE SKIP LOCKED}";
    let mut queued: Vec<(i64, String)> = tx.query(sql).bind(steps).bind(limit).fetch_all().await?;
    queued.retain(|(_, step)| step.parse().is_ok_and(&mut admit));
    if queued.is_empty() {
        return Ok(Vec::new());
    }

    let outliving = queued.iter().filter(|(_, step)| outlives_repository(step));
    let outliving = Ids(outliving.map(|(id, _)| *id).collect());
    let selected = Ids(queued.into_iter().map(|(id, _)| id).collect());

    increment_epochs(&mut tx, &selected, &outliving).await?;
    increment_tombstone_epochs(&mut tx, &outliving).await?;
    let mut claimed = lease_to_worker(&mut tx, &selected, &outliving, worker, lease).await?;
    let locking =
        claimed.iter().filter(|attempt| attempt.assignment.write_lock).map(|attempt| attempt.id.0);
    write_lock::acquire(&mut tx, &Ids(locking.collect()), lease).await?;

    // The attempts that could not be leased have no repository any more.
    let mut vanished = selected;
    vanished.0.retain(|id| claimed.iter().all(|attempt| attempt.id.0 != *id));
    completion::finish_vanished(&mut tx, &vanished).await?;
    tx.commit().await?;

    // `RETURNING` does not preserve the order of the selection.
    claimed.sort_by_key(|attempt| (attempt.is_optional(), Reverse(attempt.priority), attempt.id));
    Ok(claimed)
}

fn outlives_repository(step: &str) -> bool {
    step.parse().is_ok_and(|step: Step| step.properties().outlives_repository)
}

/// Increments the repair epoch of each attempt's repository. A repository has at most one live
/// attempt. `outliving` lists the attempts that also run on a removed repository.
async fn increment_epochs(tx: &mut Tx, attempts: &Ids, outliving: &Ids) -> Result<()> {
    let sql = r"/* attempts::increment_epochs */
        UPDATE repositories
           SET repair_epoch = repair_epoch + 1
         WHERE id {IN (SELECT a.repository_id
                         FROM attempts a
                         JOIN repositories p ON p.id = a.repository_id
                        WHERE a.id {IN $1}
                          AND (p.removed_at IS NULL OR a.id {IN $2}))}";
    tx.query(sql).bind(attempts).bind(outliving).execute().await?;
    Ok(())
}

/// Increments the repair epoch in tombstones, so that attempts on deleted repositories are also
/// fenced. `outliving` is usually empty.
async fn increment_tombstone_epochs(tx: &mut Tx, outliving: &Ids) -> Result<()> {
    if outliving.0.is_empty() {
        return Ok(());
    }
    let sql = r"/* attempts::increment_tombstone_epochs */
        UPDATE tombstones
           SET repair_epoch = repair_epoch + 1
         WHERE repository_id {IN (SELECT repository_id
                                    FROM attempts
                                   WHERE id {IN $1})}";
    tx.query(sql).bind(outliving).execute().await?;
    Ok(())
}

/// Leases the attempts to `worker`, except those whose repository no longer exists.
async fn lease_to_worker(
    tx: &mut Tx,
    selected: &Ids,
    outliving: &Ids,
    worker: &str,
    lease: Duration,
) -> Result<Vec<Attempt>> {
    // Forces a lookup by ID: the index of queued attempts also contains every dead entry since
    // the last vacuum.
    let sql = r"/* attempts::claim */
        UPDATE attempts
           SET state = 'running',
               worker = $2,
               progress = NULL,
               lease_until = (SELECT now FROM clock) + $3,
               started_at = (SELECT now FROM clock),
               epoch = COALESCE((SELECT p.repair_epoch
                                   FROM repositories p
                                  WHERE p.id = attempts.repository_id),
                                (SELECT t.repair_epoch
                                   FROM tombstones t
                                  WHERE t.repository_id = attempts.repository_id),
                                epoch + 1)
         WHERE id {IN $1}
           AND state || '' = 'queued'
           AND (repository_id IS NULL
                OR EXISTS (SELECT 1
                             FROM repositories p
                            WHERE p.id = attempts.repository_id
                              AND (p.removed_at IS NULL OR attempts.id {IN $4}))
                OR (id {IN $4}
                    AND EXISTS (SELECT 1
                                  FROM tombstones t
                                 WHERE t.repository_id = attempts.repository_id)))
        RETURNING id, finding_id, goal, subject, repair, number, state, priority_class, priority,
                  plan, epoch, worker, lease_until, queued_at, started_at, progress";
    tx.query(sql)
        .bind(selected)
        .bind(worker)
        .bind(Millis::from(lease))
        .bind(outliving)
        .fetch_all()
        .await
}

/// Renews the lease and records progress. Returns `false` if the worker no longer owns the attempt.
/// An expired lease is never renewed, even if it has not been reaped yet.
pub async fn renew(
    db: &Database,
    id: AttemptId,
    epoch: i64,
    lease: Duration,
    progress: Option<&str>,
) -> Result<bool> {
    let renewed = db
        .write(
            r"/* attempts::renew */
              UPDATE attempts
                 SET lease_until = (SELECT now FROM clock) + $3, progress = COALESCE($4, progress)
               WHERE id = $1
                 AND epoch = $2
                 AND state = 'running'
                 AND lease_until >= (SELECT now FROM clock)",
        )
        .bind(id)
        .bind(epoch)
        .bind(Millis::from(lease))
        .bind(progress)
        .execute()
        .await?;
    Ok(renewed == 1)
}

/// Returns whether the attempt is running under `epoch` with an unexpired lease.
pub async fn is_lease_valid(db: &Database, id: AttemptId, epoch: i64) -> Result<bool> {
    db.read(IS_LEASE_VALID).bind(id).bind(epoch).scalar().await
}

/// Requeues a running attempt under the same attempt number and releases its write lock.
pub async fn requeue(db: &Database, id: AttemptId, epoch: i64) -> Result<bool> {
    retry_conflicts(|| try_requeue(db, id, epoch)).await
}

async fn try_requeue(db: &Database, id: AttemptId, epoch: i64) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    // An attempt without a repository keeps its epoch, because the next claim increments it.
    let requeued = tx
        .query(
            r"/* attempts::requeue */
              UPDATE attempts
                 SET state = 'queued',
                     worker = NULL,
                     epoch = CASE WHEN repository_id IS NULL THEN epoch ELSE 0 END,
                     lease_until = NULL,
                     started_at = NULL,
                     progress = NULL
               WHERE id = $1
                 AND epoch = $2
                 AND state = 'running'",
        )
        .bind(id)
        .bind(epoch)
        .execute()
        .await?;
    if requeued != 1 {
        return Ok(false);
    }
    write_lock::release(&mut tx, &Ids::of(&[id])).await?;
    tx.commit().await?;
    Ok(true)
}

/// Cancels the live attempts of these findings and postpones the findings for `wait`. Workers
/// notice at their next lease renewal. Skips findings that are stuck or awaiting re-evaluation.
/// Returns the number of findings affected.
pub async fn cancel_and_postpone(
    db: &Database,
    findings: &[FindingId],
    wait: Duration,
    actor: ActionContext<'_>,
) -> Result<u64> {
    let ids = Ids::of(findings);
    retry_conflicts(|| try_cancel_and_postpone(db, &ids, wait, actor)).await
}

async fn try_cancel_and_postpone(
    db: &Database,
    ids: &Ids,
    wait: Duration,
    actor: ActionContext<'_>,
) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let (attempts, mut affected): (Vec<i64>, Vec<i64>) =
        lock_by_findings(&mut tx, ids).await?.into_iter().unzip();

    let now = tx.now().await?;
    let until = now + wait;
    let deferral =
        Deferral::Cancelled { by: actor.name.to_owned(), until, reason: actor.reason.to_owned() };
    let ending = cancelled_by(actor, FindingTransition::waiting(deferral.clone(), wait));
    archive(&mut tx, &Ids(attempts), &ending, now).await?;
    affected.extend(postpone_findings(&mut tx, ids, &deferral, until, &affected).await?);
    audit_and_commit(tx, actor, AuditAction::BacklogCancel, &affected).await
}

fn cancelled_by(actor: ActionContext<'_>, transition: FindingTransition) -> Ending {
    let message = format!("cancelled by {}: {}", actor.name, actor.reason);
    Ending::new(AttemptState::Cancelled, &message, transition)
}

/// Locks the live attempts of these findings and returns `(attempt ID, finding ID)` pairs.
async fn lock_by_findings(tx: &mut Tx, ids: &Ids) -> Result<Vec<(i64, i64)>> {
    let sql = r"/* attempts::lock_by_findings */
        SELECT id, finding_id
          FROM attempts
         WHERE finding_id {IN $1}
         {postgres: ORDER BY id}
          {FOR UPDATE}";
    tx.query(sql).bind(ids).fetch_all().await
}

/// Defers the findings in `ids` that could start an attempt, except `excluded`. One that a circuit
/// breaker holds stays held, and waits for `until` once it is released. Returns the IDs changed.
async fn postpone_findings(
    tx: &mut Tx,
    ids: &Ids,
    paused: &Deferral,
    until: Timestamp,
    excluded: &[i64],
) -> Result<Vec<i64>> {
    let sql = r"/* attempts::defer_findings */
        UPDATE findings
           SET state = CASE WHEN held_by IS NULL THEN 'waiting' ELSE state END,
               deferral = CASE WHEN held_by IS NULL THEN $2 ELSE deferral END,
               next_at = $3
         WHERE id {IN $1}
           AND id {NOT IN $4}
           AND state IN ('ready', 'waiting', 'held')
           AND repair IS NOT NULL
           AND repaired_at IS NULL
        RETURNING id";
    tx.query(sql)
        .bind(ids)
        .bind(Json(paused))
        .bind(until)
        .bind(Ids(excluded.to_vec()))
        .scalars()
        .await
}
