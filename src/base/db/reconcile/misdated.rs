//! Corrects the times that a wrong clock has recorded.

use std::time::Duration;

use trued_model::clock_state::{Misdated, TOLERANCE};
use trued_model::{Millis, Timestamp};

use crate::engine::transaction::retry_conflicts;
use crate::{Database, Result};

/// Keys per statement of a correction. Few rows change, so this bounds the time of a read.
const PAGE_SIZE: i64 = 10_000;
/// Later times mean "never".
const MAX_ERROR: Duration = Duration::from_hours(100 * 365 * 24);

/// Columns of one table that hold times.
#[derive(Debug, Clone, Copy)]
pub struct TimeColumns {
    pub(crate) table: &'static str,
    /// The first column of an index, or `0` for a small table.
    key: &'static str,
    pub(crate) columns: &'static [&'static str],
}

const fn times(
    table: &'static str,
    key: &'static str,
    columns: &'static [&'static str],
) -> TimeColumns {
    TimeColumns { table, key, columns }
}

/// Times that only schedule work, so that making them earlier is safe under any clock.
pub const SCHEDULES: &[TimeColumns] = &[
    times("findings", "id", &["next_at"]),
    times("circuit_breakers", "0", &["clear_since"]),
    times("due_records", "repository_id", &["due_at"]),
    times("webhook_events", "id", &["due_at"]),
];

/// Times from which a retention or an age is counted, by trued or by an operator's goal.
const AGES: &[TimeColumns] = &[
    times("repositories", "id", &["backup_due_since", "removed_at", "created_at"]),
    times("repositories", "id", &["last_used_at", "last_pushed_at", "last_read_at"]),
    times("destructive_actions", "finding_id", &["removed_at", "at"]),
    times("tombstones", "repository_id", &["backup_due_since", "removed_at"]),
    times("backup_chains", "id", &["backed_up_at", "superseded_at"]),
    times("object_expiries", "repository_id", &["since"]),
    times("quarantine", "repository_id", &["since"]),
    times("inventory_drift", "repository_id", &["since"]),
    times("replicas", "repository_id", &["state_since", "out_of_sync_since"]),
    times("pushes", "id", &["opened_at", "closed_at"]),
    times("findings", "id", &["opened_at"]),
    times("webhook_events", "id", &["created_at"]),
    times("fileservers", "0", &["health_since", "empty_since"]),
];

/// The starts of the retentions that goals count. Other ages are facts that people read, and
/// history expires by `ClockState::unobserved`, so a gap does not rewrite it.
const RETENTIONS: &[TimeColumns] = &[
    times("repositories", "id", &["removed_at"]),
    times("destructive_actions", "finding_id", &["removed_at"]),
    times("tombstones", "repository_id", &["removed_at"]),
    times("backup_chains", "id", &["superseded_at"]),
    times("object_expiries", "repository_id", &["since"]),
    times("quarantine", "repository_id", &["since"]),
    times("inventory_drift", "repository_id", &["since"]),
];

/// An operator's goal may remove idle repositories.
const IDLE_TIMES: &[TimeColumns] = &[times("repositories", "id", &["last_used_at"])];
/// A shorter gap is not worth a write to every repository.
const MIN_IDLE_GAP: Duration = Duration::from_hours(24);

/// Times of other events. In the future, they would delay work or keep a report current. Too early
/// a time only repeats that work or ends that report.
const EVENTS: &[TimeColumns] = &[
    times("components", "0", &["created_at", "started_at", "seen_at", "revoked_at"]),
    times("components", "0", &["saturated_at", "failing_at", "key_error_at"]),
    times("components", "0", &["certificate_seen_at", "noted_at"]),
    times("fileservers", "0", &["seen_at", "root_changed_at", "lost_at"]),
    times("fileservers", "0", &["drain_since", "drain_moved_at"]),
    times("scanned_fileservers", "0", &["scanned_at"]),
    times("observations", "0", &["at"]),
    times("goal_states", "0", &["changed_at", "evaluated_at", "finished_at"]),
    times("goals_role", "0", &["checked_at"]),
    times("circuit_breakers", "0", &["since", "approved_at"]),
    times("exceptions", "0", &["since"]),
    times("findings", "id", &["repaired_at", "retried_at"]),
    times("attempts", "id", &["queued_at", "started_at"]),
    times("adoptions", "repository_id", &["requested_at"]),
    times("replicas_ahead", "repository_id", &["since"]),
    times("restores", "0", &["followed_at", "renewed_at"]),
    times("mirror_lookups", "0", &["requested_at", "answered_at"]),
    times("mirrors", "repository_id", &["due_at", "pulled_at", "lfs_retry_at", "created_at"]),
    times("mirrors", "repository_id", &["requested_at", "awaited_since", "retry_at"]),
    times("mirror_holds", "repository_id", &["relayed_at"]),
    times("forge_readers", "repository_id", &["allowed_at", "denied_at"]),
    times("fleet_settings", "0", &["backup_store_since", "lfs_suspect_since"]),
    times("attempt_history", "id", &["queued_at", "started_at", "finished_at"]),
    times("finding_history", "id", &["opened_at", "closed_at"]),
    times("event_log", "id", &["at", "ended_at"]),
    times("evaluations", "id", &["started_at"]),
    times("imports", "id", &["active_at", "created_at"]),
    times("backup_chains", "id", &["verified_at"]),
    times("repositories", "id", &["lfs_verified_at", "factor_set_at"]),
    times("replicas", "repository_id", &["verified_at", "scrubbed_at", "repacked_at"]),
    times("lfs_objects", "repository_id", &["checked_at"]),
    times("lfs_missing_copies", "repository_id", &["since"]),
];

/// Returns whether a backup or a pull is due later than it can be. That shows a step which no
/// controller has seen.
pub async fn has_future_work(db: &Database) -> Result<bool> {
    let sql = r"/* misdated::has_future_work */
        SELECT COALESCE((SELECT max(backup_due_since)
                           FROM repositories
                          WHERE backup_due_since IS NOT NULL) > (SELECT now FROM clock) + $1, FALSE)
            OR EXISTS (SELECT 1
                         FROM mirrors
                        WHERE due_at > (SELECT now FROM clock) + $1
                          AND due_at - interval_ms > (SELECT now FROM clock) + $1)";
    db.read(sql).bind(Millis::from(TOLERANCE)).scalar().await
}

/// Returns the columns that `misdated` affects.
pub fn affected(misdated: Misdated) -> Vec<TimeColumns> {
    match misdated {
        Misdated::Future { .. } => [SCHEDULES, EVENTS, AGES].concat(),
        Misdated::Past { .. } => AGES.to_vec(),
        Misdated::Unobserved(gap) if gap.length().to_duration() < MIN_IDLE_GAP => {
            RETENTIONS.to_vec()
        }
        Misdated::Unobserved(_) => [RETENTIONS, IDLE_TIMES].concat(),
    }
}

/// Counts the lifetime of credentials and exceptions that were created in the future from `now`.
/// They would otherwise last longer by the clock's error. Ends all browser sessions, which do not
/// record their start.
///
/// Call it before [`correct_page`], which overwrites the start of an exception.
pub async fn correct_lifetimes(db: &Database, now: Timestamp) -> Result<()> {
    for sql in [
        r"/* misdated::correct_tokens */
          UPDATE tokens
             SET expires_at = $1 + (expires_at - created_at)
           WHERE created_at > $2 AND expires_at > created_at",
        r"/* misdated::correct_ssh_keys */
          UPDATE ssh_keys
             SET expires_at = $1 + (expires_at - created_at)
           WHERE created_at > $2 AND expires_at > created_at",
        r"/* misdated::correct_exceptions */
          UPDATE exceptions
             SET until = $1 + (until - since), since = $1
           WHERE since > $2 AND until > since",
    ] {
        db.write(sql).bind(now).bind(now + TOLERANCE).execute().await?;
    }
    let sql = r"/* misdated::end_sessions */
        DELETE FROM sessions";
    db.write(sql).execute().await?;
    Ok(())
}

/// Corrects the rows of one page of keys above `after`, to no later than `now`. Returns the last
/// key of the page, or `None` at the end.
///
/// A right time in a range of wrong ones becomes later too, which only extends its retention.
#[allow(clippy::disallowed_types, reason = "the names are static")]
pub async fn correct_page(
    db: &Database,
    columns: TimeColumns,
    misdated: Misdated,
    now: Timestamp,
    after: i64,
) -> Result<Option<i64>> {
    let TimeColumns { table, key, columns } = columns;
    let page = format!(
        r"/* misdated::page, template */
          SELECT CAST(max(k) AS BIGINT)
            FROM (SELECT {key} AS k FROM {table} WHERE {key} > $1 ORDER BY k LIMIT $2) AS page"
    );
    let last: Option<i64> =
        db.read(sqlx::AssertSqlSafe(page)).bind(after).bind(PAGE_SIZE).scalar().await?;
    let Some(last) = last else { return Ok(None) };

    let (from, to, by) = match misdated {
        Misdated::Future { from } => (from.max(now + TOLERANCE), now + MAX_ERROR, Millis(0)),
        // Times up to the epoch are markers, such as that of a requested backup.
        Misdated::Past { from, to, by } => (from.max(Timestamp::from_millis(1)), to, by),
        Misdated::Unobserved(gap) => (Timestamp::from_millis(1), gap.to, gap.length()),
    };
    for column in columns {
        let update = format!(
            r"/* misdated::correct, template */
              UPDATE {table}
                 SET {column} = CASE WHEN {column} + $5 < $6 THEN {column} + $5 ELSE $6 END
               WHERE {key} > $1 AND {key} <= $2 AND {column} + 0 BETWEEN $3 AND $4"
        );
        retry_conflicts(|| {
            let statement = db.write(sqlx::AssertSqlSafe(update.clone()));
            statement.bind(after).bind(last).bind(from).bind(to).bind(by).bind(now).execute()
        })
        .await?;
    }
    Ok(Some(last))
}
