//! Prunes history by age, oldest first, and rows that have expired. Transactions are bounded.
use super::{Database, Result, SqlContext, on, on_writer};
use trued_model::Timestamp;

/// Tables that grow over time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryTable {
    /// Closed findings.
    Findings,
    /// Finished attempts.
    Attempts,
    /// Evaluations.
    Evaluations,
    /// Closed pushes.
    Pushes,
    /// The audit log.
    Audit,
    /// Reports from observers that have stopped reporting.
    Observations,
    /// Per-minute traffic totals.
    Traffic,
    /// API tokens that have expired or were revoked, once no audit entry names them as its actor.
    ApiTokens,
    /// Git tokens that have expired or were revoked.
    GitTokens,
    /// Join tokens that have expired or were revoked.
    JoinTokens,
    /// Expired SSH keys.
    SshKeys,
    /// Expired browser sessions.
    Sessions,
    /// Expired pauses and mutes.
    Pauses,
    /// Expired quota overrides.
    QuotaOverrides,
    /// Expired debug rules.
    DebugRules,
}

impl HistoryTable {
    /// All variants.
    pub const ALL: [Self; 15] = [
        Self::Findings,
        Self::Attempts,
        Self::Evaluations,
        Self::Pushes,
        Self::Audit,
        Self::Observations,
        Self::Traffic,
        Self::ApiTokens,
        Self::GitTokens,
        Self::JoinTokens,
        Self::SshKeys,
        Self::Sessions,
        Self::Pauses,
        Self::QuotaOverrides,
        Self::DebugRules,
    ];

    /// Returns a human-readable name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Findings => "closed findings",
            Self::Attempts => "finished attempts",
            Self::Evaluations => "evaluations",
            Self::Pushes => "closed pushes",
            Self::Audit => "audit log entries",
            Self::Observations => "observations",
            Self::Traffic => "traffic totals",
            Self::ApiTokens => "API tokens",
            Self::GitTokens => "Git tokens",
            Self::JoinTokens => "join tokens",
            Self::SshKeys => "SSH keys",
            Self::Sessions => "sessions",
            Self::Pauses => "pauses and mutes",
            Self::QuotaOverrides => "quota overrides",
            Self::DebugRules => "debug rules",
        }
    }
}

/// Deletes up to `limit` of the oldest rows before `before` and returns their number. Age is
/// measured from the end or expiry, from the start for evaluations, or else from the write time.
///
/// # Errors
/// Fails on a database error.
pub async fn prune(
    db: &Database,
    history: HistoryTable,
    before: Timestamp,
    limit: i64,
) -> Result<u64> {
    let sql = prune_statement(history);
    on_writer!(db, p => sqlx::query(sql).bind(before).bind(limit)
        .execute(p).await.map(|result| result.rows_affected()))
    .sql_context("pruning history")
}

const fn prune_statement(history: HistoryTable) -> &'static str {
    match history {
        HistoryTable::Findings => {
            "/* history::findings */ DELETE FROM finding_history WHERE id IN \
             (SELECT id FROM finding_history WHERE closed_at < $1 ORDER BY closed_at LIMIT $2)"
        }
        // A stuck finding keeps its attempt history until an operator resolves it.
        HistoryTable::Attempts => {
            "/* history::attempts */ DELETE FROM attempt_history WHERE id IN (SELECT h.id \
             FROM attempt_history h WHERE h.finished_at < $1 AND NOT EXISTS (SELECT 1 \
             FROM findings f WHERE f.id = h.finding_id AND f.state = 'stuck') \
             ORDER BY h.finished_at LIMIT $2)"
        }
        HistoryTable::Evaluations => {
            "/* history::evaluations */ DELETE FROM evaluations WHERE id IN \
             (SELECT id FROM evaluations WHERE started_at < $1 ORDER BY started_at LIMIT $2)"
        }
        // A pending adoption is checked against later pushes, however long its fileserver is
        // offline.
        HistoryTable::Pushes => {
            "/* history::pushes */ DELETE FROM pushes WHERE id IN (SELECT u.id FROM pushes u \
             WHERE u.closed_at < $1 AND NOT EXISTS (SELECT 1 FROM adoptions a \
             WHERE a.repository_id = u.repository_id) ORDER BY u.closed_at LIMIT $2)"
        }
        // IDs are in time order, so only the first rows need to be examined.
        HistoryTable::Audit => {
            "/* history::audit */ DELETE FROM audit_log WHERE at < $1 AND id IN \
             (SELECT id FROM audit_log ORDER BY id LIMIT $2)"
        }
        // The table is small: one row per observer and fileserver.
        HistoryTable::Observations => {
            "/* history::observations */ DELETE FROM observations \
             WHERE (observer, fileserver_id) IN (SELECT observer, fileserver_id FROM observations \
             WHERE at < $1 LIMIT $2)"
        }
        HistoryTable::Traffic => {
            "/* history::traffic */ DELETE FROM traffic_minutes WHERE minute < $1 \
             AND (minute, fileserver_id, dimension, name, bucket) IN (SELECT minute, \
             fileserver_id, dimension, name, bucket FROM traffic_minutes WHERE minute < $1 \
             ORDER BY minute LIMIT $2)"
        }
        // Limits keep the remaining tables small. Where a row can be renewed under its key, the
        // outer condition spares one that is renewed during the statement.
        HistoryTable::ApiTokens => {
            r"/* history::tokens */
              DELETE FROM tokens
               WHERE name IN (
                     SELECT t.name
                       FROM tokens t
                      WHERE (t.expires_at < $1 OR t.revoked_at < $1)
                        AND NOT EXISTS (SELECT 1 FROM audit_log a WHERE a.actor = t.name)
                      LIMIT $2)"
        }
        HistoryTable::GitTokens => {
            r"/* history::git_tokens */
              DELETE FROM git_tokens
               WHERE name IN (
                     SELECT name FROM git_tokens WHERE expires_at < $1 OR revoked_at < $1 LIMIT $2)"
        }
        HistoryTable::JoinTokens => {
            r"/* history::join_tokens */
              DELETE FROM join_tokens
               WHERE name IN (
                     SELECT name FROM join_tokens WHERE expires_at < $1 OR revoked_at < $1 LIMIT $2)"
        }
        HistoryTable::SshKeys => {
            r"/* history::ssh_keys */
              DELETE FROM ssh_keys
               WHERE fingerprint IN (
                     SELECT fingerprint FROM ssh_keys WHERE expires_at < $1 LIMIT $2)
                 AND expires_at < $1"
        }
        HistoryTable::Sessions => {
            r"/* history::sessions */
              DELETE FROM sessions
               WHERE hash IN (
                     SELECT hash FROM sessions WHERE expires_at < $1 LIMIT $2)"
        }
        HistoryTable::Pauses => {
            r"/* history::pauses */
              DELETE FROM pauses
               WHERE name IN (
                     SELECT name FROM pauses WHERE until < $1 LIMIT $2)
                 AND until < $1"
        }
        HistoryTable::QuotaOverrides => {
            r"/* history::quota_overrides */
              DELETE FROM quota_overrides
               WHERE (dimension, name) IN (
                     SELECT dimension, name FROM quota_overrides WHERE expires_at < $1 LIMIT $2)
                 AND expires_at < $1"
        }
        HistoryTable::DebugRules => {
            r"/* history::debug_rules */
              DELETE FROM debug_rules
               WHERE id IN (
                     SELECT id FROM debug_rules WHERE expires_at < $1 LIMIT $2)"
        }
    }
}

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
    /// All variants.
    pub const ALL: [Self; 2] = [Self::Attempts, Self::Findings];

    /// Returns a human-readable name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Attempts => "routine verification and maintenance attempts",
            Self::Findings => "closed verification and maintenance findings",
        }
    }
}

/// Examines the next `limit` rows that ended in `from..before` and deletes the routine ones.
/// Returns the number deleted and the timestamp to resume from. The cursor avoids rescanning the
/// other rows, which are retained for months.
///
/// # Errors
/// Fails on a database error.
pub async fn prune_routine(
    db: &Database,
    routine: RoutineHistory,
    from: Timestamp,
    before: Timestamp,
    limit: i64,
) -> Result<(u64, Timestamp)> {
    let (batch_end_sql, sql) = match routine {
        RoutineHistory::Attempts => (
            "/* history::attempts_batch */ SELECT finished_at FROM attempt_history \
              WHERE finished_at >= $1 AND finished_at < $2 ORDER BY finished_at LIMIT 1 OFFSET $3",
            "/* history::routine_attempts */ DELETE FROM attempt_history WHERE id IN \
             (SELECT h.id FROM attempt_history h WHERE h.finished_at >= $1 AND h.finished_at < $2 \
                 AND h.outcome = 'succeeded' AND h.step IN ('verify', 'scrub', 'repack', \
                 'back-up', 'verify-backup', 'reconcile-lfs', 'scrub-lfs') \
                 AND NOT EXISTS (SELECT 1 FROM findings f WHERE f.id = h.finding_id) \
               ORDER BY h.finished_at LIMIT $3)",
        ),
        RoutineHistory::Findings => (
            "/* history::findings_batch */ SELECT closed_at FROM finding_history \
              WHERE closed_at >= $1 AND closed_at < $2 ORDER BY closed_at LIMIT 1 OFFSET $3",
            "/* history::routine_findings */ DELETE FROM finding_history WHERE id IN (SELECT h.id \
             FROM finding_history h WHERE h.closed_at >= $1 AND h.closed_at < $2 \
             AND h.repair IN ('verify', 'scrub', 'repack', 'back-up', 'verify-backup', \
             'reconcile-lfs', 'scrub-lfs') \
             AND h.tries = 0 AND h.ineffective = 0 \
             ORDER BY h.closed_at LIMIT $3)",
        ),
    };
    let last: Option<Timestamp> = on!(db, p => sqlx::query_scalar(batch_end_sql)
        .bind(from).bind(before).bind(limit - 1).fetch_optional(p).await)
    .sql_context("finding the end of a history batch")?;
    let next = last.map_or(before, |last| last + 1);
    let removed = on_writer!(db, p => sqlx::query(sql).bind(from).bind(next).bind(limit)
        .execute(p).await.map(|result| result.rows_affected()))
    .sql_context("pruning history")?;
    // An evaluation can close thousands of findings at one timestamp, so a full batch may have left
    // some behind.
    let is_full = removed >= limit.unsigned_abs();
    Ok((removed, if is_full { next - 1 } else { next }))
}
