//! Completion of attempts. One transaction moves the attempt to history and updates its finding. An
//! attempt can still complete after an evaluation has closed its finding.
//!
//! Attempts that succeed concurrently share a transaction. Other outcomes are rarer, and each has
//! its own.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use sqlx::types::Json;
use trued_model::attempt::{Attempt, AttemptOutcome, AttemptState};
use trued_model::finding::{Deferral, FindingState};
use trued_model::humanize::truncate;
use trued_model::id::AttemptId;
use trued_model::{ByteSize, MAX_LEASE_DURATION, Millis, Timestamp};

use super::write_lock;
use crate::engine::batches::{self, BatchedWrite, Locking, Outcomes};
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::{Ids, Strings};
use crate::{Database, DatabaseError, Engine, Result};

/// Delay for a finding whose optional attempt was preempted or whose repository no longer exists.
/// Long enough for the cause to pass or for an evaluation to close the finding.
const PREEMPTION_DELAY: Duration = Duration::from_mins(1);

/// Delay for a finding whose due attempt was preempted. The more urgent repair starts meanwhile.
const DUE_PREEMPTION_DELAY: Duration = Duration::from_secs(5);

/// The most that one attempt adds to its finding's waiting time. An attempt may have worked for
/// hours before it had to wait, and one interruption is not a stall.
const MAX_WAIT_PER_ATTEMPT: Duration = Duration::from_mins(2);

/// Maximum length of the reason for a wait, in characters.
const MAX_WAIT_REASON_LEN: usize = 300;

/// How long an attempt may keep running after its finding closed. An evaluation often sees a
/// successful repair before the worker reports it, and such an attempt should not be recorded as
/// cancelled.
const CLOSED_GRACE: Duration = Duration::from_secs(30);

/// The update applied to a finding when its attempt ends.
pub(super) struct FindingTransition {
    state: FindingState,
    deferral: Option<Deferral>,
    wait: Duration,
    failed: bool,
    repaired: bool,
}

impl FindingTransition {
    /// Ready immediately or after `wait`. Does not count as a failed attempt.
    fn retry(wait: Duration, now: Timestamp) -> Self {
        if wait.is_zero() {
            Self {
                state: FindingState::Ready,
                deferral: None,
                wait,
                failed: false,
                repaired: false,
            }
        } else {
            Self::waiting(Deferral::CoolingDown { until: Some(now + wait) }, wait)
        }
    }

    /// Deferred for `wait`. Does not count as a failed attempt.
    pub(super) const fn waiting(deferral: Deferral, wait: Duration) -> Self {
        Self {
            state: FindingState::Waiting,
            deferral: Some(deferral),
            wait,
            failed: false,
            repaired: false,
        }
    }

    /// Returns the finding's new waiting time, or `None` if it is unchanged. Only an attempt that
    /// ran to its end shows that the wait is over.
    const fn waited_ms(&self) -> Option<Millis> {
        match &self.deferral {
            Some(Deferral::Waiting { waited_ms, .. }) => Some(*waited_ms),
            _ if self.failed || self.repaired => Some(Millis::ZERO),
            _ => None,
        }
    }

    fn for_outcome(state: AttemptState, backoff: Duration, now: Timestamp) -> Self {
        match state {
            AttemptState::Succeeded => Self {
                state: FindingState::Waiting,
                deferral: Some(Deferral::CoolingDown { until: None }),
                wait: Duration::ZERO,
                failed: false,
                repaired: true,
            },
            // A failure waits even with zero backoff: only the promotion of due findings makes it
            // ready again.
            AttemptState::Failed => Self {
                state: FindingState::Waiting,
                deferral: Some(Deferral::CoolingDown { until: Some(now + backoff) }),
                wait: backoff,
                failed: true,
                repaired: false,
            },
            _ => Self::retry(backoff, now),
        }
    }
}

/// How attempts ended: what their history records, and what happens to their findings.
pub(super) struct Ending {
    outcome: AttemptState,
    message: String,
    bytes: ByteSize,
    transition: FindingTransition,
}

impl Ending {
    /// An ending that no worker reported, so no transfer is known.
    pub(super) fn new(outcome: AttemptState, message: &str, transition: FindingTransition) -> Self {
        Self { outcome, message: message.to_owned(), bytes: ByteSize::ZERO, transition }
    }
}

/// Moves an attempt to history and updates its finding, in one transaction. After success, the
/// finding waits for the next evaluation. After failure, its failure count increases and it waits
/// for `backoff`. After a stale attempt, it is ready immediately or after `backoff`. A cancelled
/// attempt had to wait for something, which adds to the finding's waiting time.
///
/// Returns `false` without writing if the attempt is not running under `epoch`.
///
/// # Errors
/// Fails if the event is not terminal for a running attempt.
pub async fn finish(
    db: &Database,
    id: AttemptId,
    epoch: i64,
    report: &AttemptOutcome,
    backoff: Duration,
) -> Result<bool> {
    let outcome = AttemptState::Running.transition(report.event).filter(|state| state.is_final());
    let Some(outcome) = outcome else {
        let message = format!("event {} cannot finish a running attempt", report.event);
        return Err(DatabaseError::Rejected(message));
    };
    if outcome == AttemptState::Succeeded {
        let message = report.message.clone();
        let succeeded = SucceededAttempt { id, epoch, message, bytes: report.bytes };
        return batches::write(db, succeeded).await;
    }
    retry_conflicts(|| try_finish(db, id, epoch, outcome, report, backoff)).await
}

async fn try_finish(
    db: &Database,
    id: AttemptId,
    epoch: i64,
    outcome: AttemptState,
    report: &AttemptOutcome,
    backoff: Duration,
) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* attempts::lock_running */
        SELECT a.started_at, (SELECT f.waited_ms FROM findings f WHERE f.id = a.finding_id)
          FROM attempts a
         WHERE a.id = $1 AND a.epoch = $2 AND a.state = 'running'
          {FOR UPDATE OF a}";
    let found: Option<(Option<Timestamp>, Option<Millis>)> =
        tx.query(sql).bind(id).bind(epoch).fetch_optional().await?;
    let Some((started_at, waited_ms)) = found else { return Ok(false) };

    let now = tx.now().await?;
    let transition = if outcome == AttemptState::Cancelled {
        let retry_at = now + backoff;
        let added = retry_at.since(started_at.unwrap_or(now)).min(MAX_WAIT_PER_ATTEMPT);
        let reason = truncate(&report.message, MAX_WAIT_REASON_LEN);
        let waited_ms = Millis::from(waited_ms.unwrap_or_default().to_duration() + added);
        FindingTransition::waiting(Deferral::Waiting { reason, waited_ms }, backoff)
    } else {
        FindingTransition::for_outcome(outcome, backoff, now)
    };
    let ending =
        Ending { outcome, message: report.message.clone(), bytes: report.bytes, transition };
    archive(&mut tx, &Ids::of(&[id]), &ending, now).await?;
    tx.commit().await?;
    Ok(true)
}

/// Moves attempts to history and updates their findings. The transaction must have locked the
/// attempts.
pub(super) async fn archive(tx: &mut Tx, ids: &Ids, ending: &Ending, now: Timestamp) -> Result<()> {
    let reports = Reports {
        ids: ids.clone(),
        bytes: Ids(vec![ending.bytes.as_i64(); ids.0.len()]),
        messages: Strings(vec![ending.message.clone(); ids.0.len()]),
    };
    archive_reports(tx, &reports, ending.outcome, &ending.transition, now).await
}

/// What the history records of each attempt, as lists of equal length.
#[derive(Default)]
struct Reports {
    ids: Ids,
    bytes: Ids,
    messages: Strings,
}

async fn archive_reports(
    tx: &mut Tx,
    reports: &Reports,
    outcome: AttemptState,
    transition: &FindingTransition,
    now: Timestamp,
) -> Result<()> {
    let ids = &reports.ids;
    if ids.0.is_empty() {
        return Ok(());
    }

    // These steps look up the attempts, so they must precede the deletion.
    update_findings(tx, ids, transition, now).await?;
    wake_findings_behind(tx, ids, now).await?;
    write_lock::release(tx, ids).await?;

    let sql = r"/* attempts::insert_history */
        INSERT INTO attempt_history
               (id, finding_id, goal, subject, repository_id, repair, step, number, outcome,
                plan, source_id, destination_id, bytes, epoch, worker, queued_at, started_at,
                finished_at, message)
        SELECT a.id, finding_id, goal, subject, repository_id, repair, step, number, $2, plan,
               source_id, destination_id,
               {sqlite: $3 ->> t.key}
               {postgres: ($3::BIGINT[])[array_position($1::BIGINT[], id)]},
               epoch, worker, queued_at, started_at, $4,
               {sqlite: $5 ->> t.key}
               {postgres: ($5::TEXT[])[array_position($1, id)]}
          FROM {sqlite: json_each($1) AS t CROSS JOIN} attempts a
         WHERE a.id = {sqlite: t.value} {postgres: ANY($1)}";
    tx.query(sql)
        .bind(ids)
        .bind(outcome)
        .bind(&reports.bytes)
        .bind(now)
        .bind(&reports.messages)
        .execute()
        .await?;

    let sql = r"/* attempts::delete_finished */
        DELETE FROM attempts
         WHERE id {IN $1}";
    tx.query(sql).bind(ids).execute().await?;
    Ok(())
}

async fn update_findings(
    tx: &mut Tx,
    attempts: &Ids,
    transition: &FindingTransition,
    now: Timestamp,
) -> Result<()> {
    // If the goal has since become report-only, the finding has no repair and must not become
    // ready.
    let sql = r"/* attempts::update_findings */
        UPDATE findings
           SET state = CASE WHEN repair IS NULL THEN 'waiting' ELSE $2 END,
               deferral = $3,
               next_at = $4,
               tries = tries + $5,
               repaired_at = CASE WHEN $6 THEN $7 ELSE repaired_at END,
               waited_ms = COALESCE($8, waited_ms)
         WHERE state = 'running'
           AND id {IN (SELECT finding_id FROM attempts WHERE id {IN $1})}";
    tx.query(sql)
        .bind(attempts)
        .bind(transition.state)
        .bind(transition.deferral.as_ref().map(Json))
        .bind(now + transition.wait)
        .bind(i32::from(transition.failed))
        .bind(transition.repaired)
        .bind(now)
        .bind(transition.waited_ms())
        .execute()
        .await?;
    Ok(())
}

/// Makes due the findings that wait for the repositories of these attempts. One that is locked
/// becomes due when its deferral ends.
async fn wake_findings_behind(tx: &mut Tx, attempts: &Ids, now: Timestamp) -> Result<()> {
    let sql = r"/* attempts::wake_findings_behind */
        UPDATE findings
           SET next_at = $2
         WHERE id {IN (SELECT id
                         FROM findings
                        WHERE repository_id {IN (SELECT repository_id FROM attempts WHERE id {IN $1})}
                          AND state || '' = 'waiting'
                          AND deferral->>'why' = 'repository_busy'
                         {FOR UPDATE SKIP LOCKED})}";
    tx.query(sql).bind(attempts).bind(now).execute().await?;
    Ok(())
}

/// Ends as stale the selected attempts whose repository was removed or no longer exists.
pub(super) async fn finish_vanished(tx: &mut Tx, ids: &Ids) -> Result<()> {
    if ids.0.is_empty() {
        return Ok(());
    }
    let now = tx.now().await?;
    let transition = FindingTransition::retry(PREEMPTION_DELAY, now);
    let ending = Ending::new(AttemptState::Stale, "the repository no longer exists", transition);
    archive(tx, ids, &ending, now).await
}

/// Which of the dispatcher's cleanups have work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CleanupNeeded {
    /// A lease has expired or is implausibly long. Call [`reap_lost`].
    pub lost: bool,
    /// An attempt is no longer useful. Call [`cancel_obsolete`].
    pub obsolete: bool,
}

/// Needs no transaction, because every dispatch round calls it and usually finds nothing.
pub async fn has_lost_or_obsolete(db: &Database) -> Result<CleanupNeeded> {
    let (lost, obsolete) = db
        .read(
            r"/* attempts::has_lost_or_obsolete */
              WITH offline AS (SELECT id FROM fileservers WHERE health = 'offline')
              SELECT count(*) FILTER (
                       WHERE a.lease_until < (SELECT now FROM clock)
                          OR a.lease_until > (SELECT now FROM clock) + $2) > 0,
                     count(*) FILTER (
                       WHERE ((SELECT f.id FROM findings f WHERE f.id = a.finding_id) IS NULL
                              AND (a.state = 'queued'
                                   OR (SELECT h.closed_at > (SELECT now FROM clock) - $1
                                         FROM finding_history h
                                        WHERE h.id = a.finding_id) IS NOT TRUE))
                          OR (a.step NOT IN (SELECT name FROM steps WHERE runs_program)
                              AND (a.source_id IN (SELECT id FROM offline)
                                   OR a.destination_id IN (SELECT id FROM offline)))) > 0
                FROM attempts a",
        )
        .bind(Millis::from(CLOSED_GRACE))
        .bind(Millis::from(MAX_LEASE_DURATION))
        .fetch_one()
        .await?;
    Ok(CleanupNeeded { lost, obsolete })
}

/// Ends up to `limit` attempts with expired leases as lost, makes their findings ready, and returns
/// the attempts in their previous state. First shortens leases that predate a backward clock step;
/// a live worker will renew its lease. Locked rows are left for the next call.
pub async fn reap_lost(db: &Database, limit: i64) -> Result<Vec<Attempt>> {
    db.write(
        r"/* attempts::shorten_leases */
          UPDATE attempts
             SET lease_until = (SELECT now FROM clock) + $1
           WHERE state = 'running' AND lease_until > (SELECT now FROM clock) + $1",
    )
    .bind(Millis::from(MAX_LEASE_DURATION))
    .execute()
    .await?;
    retry_conflicts(|| try_reap_lost(db, limit)).await
}

async fn try_reap_lost(db: &Database, limit: i64) -> Result<Vec<Attempt>> {
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* attempts::lost */
        SELECT id, finding_id, goal, subject, repair, number, state, priority_class, priority,
               plan, epoch, worker, lease_until, queued_at, started_at, progress
          FROM attempts
         WHERE state = 'running'
           AND lease_until < (SELECT now FROM clock)
           AND step {IN $2}
         ORDER BY lease_until
         LIMIT $1
          {FOR UPDATE SKIP LOCKED}";
    let lost: Vec<Attempt> =
        tx.query(sql).bind(limit).bind(super::known_steps()).fetch_all().await?;
    if lost.is_empty() {
        return Ok(Vec::new());
    }

    let now = tx.now().await?;
    let ids = Ids(lost.iter().map(|attempt| attempt.id.0).collect());
    let transition = FindingTransition::retry(Duration::ZERO, now);
    let ending = Ending::new(AttemptState::Lost, "the worker's lease expired", transition);
    archive(&mut tx, &ids, &ending, now).await?;
    tx.commit().await?;
    Ok(lost)
}

/// Cancels attempts whose finding is closed or whose source or destination is offline, and returns
/// their number. Workers notice at their next lease renewal.
///
/// A running attempt may continue for 30 s after its finding closed, because it probably caused the
/// closure. An `exec` step may have an offline destination, since that may be what it repairs.
/// Locked rows, for example during a renewal, are left for the next call.
pub async fn cancel_obsolete(db: &Database, limit: i64) -> Result<u64> {
    let mut cancelled = 0;
    for reason in [
        ObsoleteReason::FindingClosed,
        ObsoleteReason::DestinationOffline,
        ObsoleteReason::SourceOffline,
    ] {
        cancelled += retry_conflicts(|| cancel_for_reason(db, limit, reason)).await?;
    }
    Ok(cancelled)
}

/// Why a live attempt is no longer useful.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ObsoleteReason {
    FindingClosed,
    DestinationOffline,
    /// The worker cannot distinguish an offline source from a slow checksum and would wait for
    /// minutes.
    SourceOffline,
}

impl ObsoleteReason {
    const fn sql(self) -> &'static str {
        match self {
            // A subquery per attempt is cheap because attempts are few. An anti-join would scan
            // all findings.
            Self::FindingClosed => {
                r"/* attempts::finding_closed */
                SELECT a.id
                  FROM attempts a
                 WHERE (SELECT f.id FROM findings f WHERE f.id = a.finding_id) IS NULL
                   AND (a.state = 'queued'
                        OR NOT EXISTS (SELECT 1
                                         FROM finding_history h
                                        WHERE h.id = a.finding_id
                                          AND h.closed_at > (SELECT now FROM clock) - $2))
                 ORDER BY a.id
                 LIMIT $1
                  {FOR UPDATE OF a SKIP LOCKED}"
            }
            Self::DestinationOffline => {
                r"/* attempts::destination_offline */
                SELECT a.id
                  FROM attempts a
                  JOIN fileservers d ON d.id = a.destination_id
                 WHERE d.health = 'offline'
                   AND a.step NOT IN (SELECT name FROM steps WHERE runs_program)
                 ORDER BY a.id
                 LIMIT $1
                  {FOR UPDATE OF a SKIP LOCKED}"
            }
            Self::SourceOffline => {
                r"/* attempts::source_offline */
                SELECT a.id
                  FROM attempts a
                  JOIN fileservers s ON s.id = a.source_id
                 WHERE s.health = 'offline'
                 ORDER BY a.id
                 LIMIT $1
                  {FOR UPDATE OF a SKIP LOCKED}"
            }
        }
    }

    const fn message(self) -> &'static str {
        match self {
            Self::FindingClosed => "its finding was closed by an evaluation",
            Self::DestinationOffline => "its destination is offline",
            Self::SourceOffline => "its source is offline",
        }
    }
}

async fn cancel_for_reason(db: &Database, limit: i64, reason: ObsoleteReason) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let sql = reason.sql();
    let mut query = tx.query(sql).bind(limit);
    if reason == ObsoleteReason::FindingClosed {
        query = query.bind(Millis::from(CLOSED_GRACE));
    }
    let ids = Ids(query.scalars().await?);
    if ids.0.is_empty() {
        return Ok(0);
    }

    let now = tx.now().await?;
    let transition = FindingTransition::retry(Duration::ZERO, now);
    let ending = Ending::new(AttemptState::Cancelled, reason.message(), transition);
    archive(&mut tx, &ids, &ending, now).await?;
    tx.commit().await?;
    Ok(ids.0.len() as u64)
}

/// Cancels a live attempt in favour of a more urgent repair. Returns `false` if it had already
/// ended. Its finding waits briefly so that the other repair can start, and counts no failure.
pub async fn preempt(db: &Database, id: AttemptId) -> Result<bool> {
    retry_conflicts(|| try_preempt(db, id)).await
}

async fn try_preempt(db: &Database, id: AttemptId) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* attempts::lock_preempted */
        SELECT optional
          FROM attempts
         WHERE id = $1
          {FOR UPDATE}";
    let found: Option<bool> = tx.query(sql).bind(id).optional_scalar().await?;
    let Some(is_optional) = found else { return Ok(false) };

    let now = tx.now().await?;
    let delay = if is_optional { PREEMPTION_DELAY } else { DUE_PREEMPTION_DELAY };
    let transition = FindingTransition::retry(delay, now);
    let ending =
        Ending::new(AttemptState::Cancelled, "preempted by a more urgent repair", transition);
    archive(&mut tx, &Ids::of(&[id]), &ending, now).await?;
    tx.commit().await?;
    Ok(true)
}

/// A successful attempt that has yet to be recorded.
#[derive(Debug, Clone)]
struct SucceededAttempt {
    id: AttemptId,
    epoch: i64,
    message: String,
    bytes: ByteSize,
}

impl BatchedWrite for SucceededAttempt {
    type Key = AttemptId;
    /// Whether the attempt was running under its epoch.
    type Outcome = bool;

    fn key(&self) -> AttemptId {
        self.id
    }

    fn apply<'a>(
        tx: &'a mut Tx,
        batch: &'a [Self],
        locking: Locking,
    ) -> BoxFuture<'a, Result<Outcomes<Self>>> {
        Box::pin(record_successes(tx, batch, locking))
    }
}

async fn record_successes(
    tx: &mut Tx,
    batch: &[SucceededAttempt],
    locking: Locking,
) -> Result<BTreeMap<AttemptId, bool>> {
    let may_skip = locking == Locking::Skip && tx.engine() == Engine::Postgres;
    let sql = r"/* attempts::lock_succeeded */
        SELECT id, epoch, state = 'running'
          FROM attempts
         WHERE id {IN $1}";
    let lock = match locking {
        Locking::Skip => "FOR UPDATE SKIP LOCKED",
        Locking::Wait => "FOR UPDATE",
    };
    let ids = Ids(batch.iter().map(|attempt| attempt.id.0).collect());
    let locked: Vec<(AttemptId, i64, bool)> =
        tx.query_locking(sql, lock).bind(&ids).fetch_all().await?;

    let mut outcomes = BTreeMap::new();
    let mut reports = Reports::default();
    for attempt in batch {
        if may_skip && locked.iter().all(|(id, ..)| *id != attempt.id) {
            continue;
        }
        let is_owned = locked.contains(&(attempt.id, attempt.epoch, true));
        outcomes.insert(attempt.id, is_owned);
        if is_owned {
            reports.ids.0.push(attempt.id.0);
            reports.bytes.0.push(attempt.bytes.as_i64());
            reports.messages.0.push(attempt.message.clone());
        }
    }

    let now = tx.now().await?;
    let outcome = AttemptState::Succeeded;
    let transition = FindingTransition::for_outcome(outcome, Duration::ZERO, now);
    archive_reports(tx, &reports, outcome, &transition, now).await?;
    Ok(outcomes)
}
