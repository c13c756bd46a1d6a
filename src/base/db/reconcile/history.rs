//! Expires history and outdated rows by age, in bounded transactions.

use std::time::Duration;

use trued_model::Timestamp;
use trued_model::step::Step;

use crate::engine::transaction::Tx;
use crate::engine::values::Strings;
use crate::storage::object_expiries::{self, ExpiredPush};
use crate::{Database, Result};

/// The resolution of stored times.
const MILLISECOND: Duration = Duration::from_millis(1);

/// Tables that grow over time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryTable {
    Findings,
    Attempts,
    DestructiveActions,
    Evaluations,
    Pushes,
    Audit,
    Events,
    BacklogMinutes,
    /// Reports from observers that have stopped reporting.
    Observations,
    /// Per-minute traffic totals.
    Traffic,
    RequestMinutes,
    FileserverMinutes,
    /// Tokens that have expired or were revoked, except API tokens that the audit log names.
    Tokens,
    SshKeys,
    Sessions,
    Exceptions,
    /// Undelivered webhook events, other than notifications and those of a repository.
    FleetEvents,
}

impl HistoryTable {
    pub const ALL: [Self; 17] = [
        Self::Findings,
        Self::Attempts,
        Self::DestructiveActions,
        Self::Evaluations,
        Self::Pushes,
        Self::Audit,
        Self::Events,
        Self::BacklogMinutes,
        Self::Observations,
        Self::Traffic,
        Self::RequestMinutes,
        Self::FileserverMinutes,
        Self::Tokens,
        Self::SshKeys,
        Self::Sessions,
        Self::Exceptions,
        Self::FleetEvents,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Findings => "closed findings",
            Self::Attempts => "finished attempts",
            Self::DestructiveActions => "destructive actions",
            Self::Evaluations => "evaluations",
            Self::Pushes => "closed pushes",
            Self::Audit => "audit log entries",
            Self::Events => "events",
            Self::BacklogMinutes => "backlog samples",
            Self::Observations => "observations",
            Self::Traffic => "traffic totals",
            Self::RequestMinutes => "request counts",
            Self::FileserverMinutes => "fileserver samples",
            Self::Tokens => "tokens",
            Self::SshKeys => "SSH keys",
            Self::Sessions => "sessions",
            Self::Exceptions => "exceptions",
            Self::FleetEvents => "undelivered fleet events",
        }
    }
}

/// Deletes up to `limit` rows older than `before` and returns their number. The large history
/// tables lose their oldest rows first; observations, credentials and other expiring rows go in no
/// particular order. Age is measured from the end or expiry, from the start for evaluations, or
/// else from the write time.
pub async fn expire(
    db: &Database,
    history: HistoryTable,
    before: Timestamp,
    limit: i64,
) -> Result<u64> {
    let sql = expiry_statement(history);
    if history != HistoryTable::Pushes {
        return db.write(sql).bind(before).bind(limit).execute().await;
    }
    let mut tx = Tx::begin(db).await?;
    let pushes: Vec<ExpiredPush> = tx.query(sql).bind(before).bind(limit).fetch_all().await?;
    object_expiries::add(&mut tx, &pushes).await?;
    tx.commit().await?;
    Ok(pushes.len() as u64)
}

/// Returns a statement that deletes up to `$2` rows that are older than `$1`.
const fn expiry_statement(history: HistoryTable) -> &'static str {
    match history {
        HistoryTable::Findings => EXPIRE_FINDINGS,
        HistoryTable::Attempts => EXPIRE_ATTEMPTS,
        HistoryTable::DestructiveActions => EXPIRE_DESTRUCTIVE_ACTIONS,
        HistoryTable::Evaluations => EXPIRE_EVALUATIONS,
        HistoryTable::Pushes => EXPIRE_PUSHES,
        HistoryTable::Audit => EXPIRE_AUDIT,
        HistoryTable::Events => EXPIRE_EVENTS,
        HistoryTable::BacklogMinutes => EXPIRE_BACKLOG_MINUTES,
        HistoryTable::Observations => EXPIRE_OBSERVATIONS,
        HistoryTable::Traffic => EXPIRE_TRAFFIC,
        HistoryTable::RequestMinutes => EXPIRE_REQUEST_MINUTES,
        HistoryTable::FileserverMinutes => EXPIRE_FILESERVER_MINUTES,
        HistoryTable::Tokens => EXPIRE_TOKENS,
        HistoryTable::SshKeys => EXPIRE_SSH_KEYS,
        HistoryTable::Sessions => EXPIRE_SESSIONS,
        HistoryTable::Exceptions => EXPIRE_EXCEPTIONS,
        HistoryTable::FleetEvents => EXPIRE_FLEET_EVENTS,
    }
}

const EXPIRE_FINDINGS: &str = r"/* history::findings */
    DELETE FROM finding_history
     WHERE id IN (SELECT id
                    FROM finding_history
                   WHERE closed_at < $1
                   ORDER BY closed_at
                   LIMIT $2)";

/// A stuck finding keeps its attempt history until an operator resolves it.
const EXPIRE_ATTEMPTS: &str = r"/* history::attempts */
    DELETE FROM attempt_history
     WHERE id IN (SELECT h.id
                    FROM attempt_history h
                   WHERE h.finished_at < $1
                     AND NOT EXISTS (SELECT 1
                                       FROM findings f
                                      WHERE f.id = h.finding_id AND f.state = 'stuck')
                   ORDER BY h.finished_at
                   LIMIT $2)";

/// An open finding keeps its charge, or else it would be charged again. A removal is kept as long
/// as it can be undone.
const EXPIRE_DESTRUCTIVE_ACTIONS: &str = r"/* history::destructive_actions */
    DELETE FROM destructive_actions
     WHERE finding_id IN (SELECT a.finding_id
                            FROM destructive_actions a
                           WHERE a.at < $1
                             AND NOT EXISTS (SELECT 1 FROM findings f WHERE f.id = a.finding_id)
                             AND NOT EXISTS (SELECT 1
                                               FROM repositories p
                                              WHERE p.id = a.repository_id
                                                AND p.removed_at = a.removed_at)
                           ORDER BY a.at
                           LIMIT $2)";

const EXPIRE_EVALUATIONS: &str = r"/* history::evaluations */
    DELETE FROM evaluations
     WHERE id IN (SELECT id
                    FROM evaluations
                   WHERE started_at < $1
                   ORDER BY started_at
                   LIMIT $2)";

/// A pending adoption is checked against later pushes, however long its fileserver is offline.
/// The end of the lease is the one time of a push that no correction of the clock moves.
const EXPIRE_PUSHES: &str = r"/* history::pushes */
    DELETE FROM pushes
     WHERE id IN (SELECT u.id
                    FROM pushes u
                   WHERE u.closed_at < $1
                     AND NOT EXISTS (SELECT 1
                                       FROM adoptions a
                                      WHERE a.repository_id = u.repository_id)
                   ORDER BY u.closed_at
                   LIMIT $2)
    RETURNING repository_id, closed_at AS since, lease_until AS cutoff,
              base_version + CASE WHEN state = 'committed' THEN 1 ELSE 0 END AS version";

/// IDs are in time order, so only the first rows need to be examined. An older time after a row
/// that is kept comes from a clock that was behind.
const EXPIRE_AUDIT: &str = r"/* history::audit */
    DELETE FROM audit_log
     WHERE id IN (SELECT id
                    FROM (SELECT id, at,
                                 max(CASE WHEN at <= (SELECT now FROM clock) THEN at END)
                                   OVER (ORDER BY id) AS latest
                            FROM audit_log
                           ORDER BY id
                           LIMIT $2) AS head
                   WHERE at < $1 AND latest < $1)";

const EXPIRE_EVENTS: &str = r"/* history::events */
    DELETE FROM event_log
     WHERE id IN (SELECT id
                    FROM event_log
                   WHERE ended_at < $1
                   ORDER BY ended_at
                   LIMIT $2)";

const EXPIRE_BACKLOG_MINUTES: &str = r"/* history::backlog_minutes */
    DELETE FROM backlog_history
     WHERE minute IN (SELECT minute
                        FROM backlog_history
                       WHERE minute < $1
                       ORDER BY minute
                       LIMIT $2)";

/// The table is small: one row per observer and fileserver.
const EXPIRE_OBSERVATIONS: &str = r"/* history::observations */
    DELETE FROM observations
     WHERE (observer, fileserver_id) IN (
             SELECT observer, fileserver_id
               FROM observations
              WHERE at < $1
              LIMIT $2)";

const EXPIRE_TRAFFIC: &str = r"/* history::traffic */
    DELETE FROM traffic
     WHERE minute < $1
       AND (minute, fileserver_id, dimension, name, bucket) IN (
             SELECT minute, fileserver_id, dimension, name, bucket
               FROM traffic
              WHERE minute < $1
              ORDER BY minute
              LIMIT $2)";

const EXPIRE_REQUEST_MINUTES: &str = r"/* history::request_minutes */
    DELETE FROM request_minutes
     WHERE minute < $1
       AND (minute, kind, latency_ms) IN (
             SELECT minute, kind, latency_ms
               FROM request_minutes
              WHERE minute < $1
              ORDER BY minute
              LIMIT $2)";

const EXPIRE_FILESERVER_MINUTES: &str = r"/* history::fileserver_minutes */
    DELETE FROM fileserver_minutes
     WHERE minute < $1
       AND (fileserver_id, minute) IN (
             SELECT fileserver_id, minute
               FROM fileserver_minutes
              WHERE minute < $1
              ORDER BY minute
              LIMIT $2)";

const EXPIRE_FLEET_EVENTS: &str = r"/* history::fleet_events */
    DELETE FROM webhook_events
     WHERE id IN (SELECT id
                    FROM webhook_events
                   WHERE queue = 'fleet' AND created_at < $1
                   ORDER BY created_at
                   LIMIT $2)";

// Limits keep the remaining tables small. Where a row can be renewed under its key, the
// outer condition spares one that is renewed during the statement.

/// With outdated statistics, PostgreSQL would run the subquery of an `IN` for every token.
const EXPIRE_TOKENS: &str = r"/* history::tokens */
    DELETE FROM tokens
     WHERE hash {sqlite: IN}{postgres: = ANY (ARRAY} (
             SELECT t.hash
               FROM tokens t
              WHERE (t.expires_at < $1 OR t.revoked_at < $1)
                AND NOT EXISTS (SELECT 1
                                  FROM audit_log a
                                 WHERE t.kind = 'api' AND a.actor = t.name)
              LIMIT $2){postgres: )}";

const EXPIRE_SSH_KEYS: &str = r"/* history::ssh_keys */
    DELETE FROM ssh_keys
     WHERE fingerprint IN (SELECT fingerprint
                             FROM ssh_keys
                            WHERE expires_at < $1
                            LIMIT $2)
       AND expires_at < $1";

const EXPIRE_SESSIONS: &str = r"/* history::sessions */
    DELETE FROM sessions
     WHERE hash IN (SELECT hash
                      FROM sessions
                     WHERE expires_at < $1
                     LIMIT $2)";

const EXPIRE_EXCEPTIONS: &str = r"/* history::exceptions */
    DELETE FROM exceptions
     WHERE id IN (SELECT id
                    FROM exceptions
                   WHERE until < $1
                   LIMIT $2)
       AND until < $1";

/// Routine history with a shorter retention period. In a large fleet, nearly all rows come from
/// verification and maintenance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoutineHistory {
    /// Successful attempts whose finding is closed.
    Attempts,
    /// Findings that closed without a failed or ineffective attempt.
    Findings,
}

impl RoutineHistory {
    pub const ALL: [Self; 2] = [Self::Attempts, Self::Findings];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Attempts => "routine verification and maintenance attempts",
            Self::Findings => "closed verification and maintenance findings",
        }
    }

    /// Selects the time at which the row at offset `$3` in `$1..$2` ended.
    const fn batch_end_statement(self) -> &'static str {
        match self {
            Self::Attempts => {
                r"/* history::attempts_batch */
                  SELECT finished_at
                    FROM attempt_history
                   WHERE finished_at >= $1 AND finished_at < $2
                   ORDER BY finished_at
                   LIMIT 1
                  OFFSET $3"
            }
            Self::Findings => {
                r"/* history::findings_batch */
                  SELECT closed_at
                    FROM finding_history
                   WHERE closed_at >= $1 AND closed_at < $2
                   ORDER BY closed_at
                   LIMIT 1
                  OFFSET $3"
            }
        }
    }

    /// Deletes up to `$3` routine rows that ended in `$1..$2`. `$4` names the routine steps, and so
    /// their built-in repairs.
    const fn expiry_statement(self) -> &'static str {
        match self {
            Self::Attempts => {
                r"/* history::routine_attempts */
                  DELETE FROM attempt_history
                   WHERE id IN (SELECT h.id
                                  FROM attempt_history h
                                 WHERE h.finished_at >= $1
                                   AND h.finished_at < $2
                                   AND h.outcome = 'succeeded'
                                   AND h.step {IN $4}
                                   AND NOT EXISTS (SELECT 1
                                                     FROM findings f
                                                    WHERE f.id = h.finding_id)
                                 ORDER BY h.finished_at
                                 LIMIT $3)"
            }
            Self::Findings => {
                r"/* history::routine_findings */
                  DELETE FROM finding_history
                   WHERE id IN (SELECT h.id
                                  FROM finding_history h
                                 WHERE h.closed_at >= $1
                                   AND h.closed_at < $2
                                   AND h.repair {IN $4}
                                   AND h.tries = 0
                                   AND h.ineffective = 0
                                 ORDER BY h.closed_at
                                 LIMIT $3)"
            }
        }
    }
}

/// Examines the next `limit` rows that ended in `from..before` and deletes the routine ones.
/// Returns the number deleted and the timestamp to resume from. The cursor avoids rescanning the
/// other rows, which are retained for months.
pub async fn expire_routine(
    db: &Database,
    routine: RoutineHistory,
    from: Timestamp,
    before: Timestamp,
    limit: i64,
) -> Result<(u64, Timestamp)> {
    let last: Option<Timestamp> = db
        .read(routine.batch_end_statement())
        .bind(from)
        .bind(before)
        .bind(limit - 1)
        .optional_scalar()
        .await?;
    // Without a last row, fewer than `limit` rows remain and the batch extends to `before`.
    let batch_end = last.map_or(before, |last| last + MILLISECOND);

    let steps = Step::ALL.iter().filter(|step| step.is_routine());
    let steps = Strings(steps.map(ToString::to_string).collect());
    let deleted = db
        .write(routine.expiry_statement())
        .bind(from)
        .bind(batch_end)
        .bind(limit)
        .bind(&steps)
        .execute()
        .await?;

    // An evaluation can close thousands of findings at one timestamp, so a full batch may have left
    // some behind.
    let is_full = deleted >= limit.unsigned_abs();
    let resume_from = if is_full { batch_end - MILLISECOND } else { batch_end };
    Ok((deleted, resume_from))
}
