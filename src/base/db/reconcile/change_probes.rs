//! Derives goal events from the data, so that they need no Redis and no writer can forget one.
//!
//! Most changes leave a timestamp in their rows. For the others, such as a rename, the schema's
//! triggers record the time in `counters`.
//!
//! To stay cheap, a probe examines at most 1,000 rows of the table that it watches, or only looks
//! up index entries. A change that a probe misses waits for the scheduled evaluation.

use std::collections::BTreeSet;

use trued_model::Timestamp;
use trued_model::goal::GoalEvent;

use crate::{Database, Result};

/// All probes in one statement, because every controller runs them every second. `$1` is the time
/// of the last poll.
const PROBES: &str = r"/* change_probes::poll */
    WITH events (name) AS (
      -- A time in the future predates a backward clock step, and would be reported until then.
      SELECT replace(name, 'event@', '')
        FROM counters
       WHERE name LIKE 'event@%'
         AND value > $1
         AND value <= (SELECT now FROM clock)
       UNION ALL
      SELECT 'replica-stale'
       WHERE EXISTS (SELECT 1
                       FROM (SELECT fileserver_id, state, out_of_sync_since
                               FROM replicas
                              WHERE NOT in_sync
                              ORDER BY repository_id, fileserver_id
                              LIMIT 1000) stale
                      CROSS JOIN fileservers f
                      WHERE f.id = stale.fileserver_id
                        AND f.health = 'online'
                        AND stale.state IN ('live', 'leaving')
                        AND (stale.out_of_sync_since > $1 OR f.health_since > $1))
       UNION ALL
      -- Finds a replica that missed a push even if more than 1,000 others are out of sync. The join
      -- order is fixed because SQLite would start from all of those.
      SELECT 'replica-stale'
       WHERE EXISTS (SELECT 1
                       FROM (SELECT repository_id, closed_at
                               FROM pushes
                              WHERE closed_at > $1
                              ORDER BY closed_at DESC
                              LIMIT 1000) u
                      CROSS JOIN replicas r
                      CROSS JOIN fileservers f
                      WHERE r.repository_id = u.repository_id
                        AND NOT r.in_sync
                        AND r.out_of_sync_since >= u.closed_at
                        AND f.id = r.fileserver_id
                        AND f.health <> 'offline')
       UNION ALL
      SELECT 'replica-added'
       WHERE EXISTS (SELECT 1
                       FROM fileservers f
                      WHERE (SELECT max(h.finished_at)
                               FROM attempt_history h
                              WHERE h.destination_id = f.id
                                AND h.outcome = 'succeeded'
                                AND h.finished_at > $1
                                AND h.step IN (SELECT name FROM steps WHERE adds_replica)) > $1)
       UNION ALL
      SELECT 'replica-quarantined'
       WHERE (SELECT max(since) FROM quarantine) > $1
       UNION ALL
      SELECT 'inventory-drift'
       WHERE EXISTS (SELECT 1
                       FROM (SELECT found, since FROM inventory_drift LIMIT 1000) i
                      WHERE i.found <> 'untracked' AND i.since > $1)
       UNION ALL
      SELECT 'lfs-changed'
       WHERE EXISTS (SELECT 1
                       FROM lfs_objects
                      WHERE state IN ('missing', 'corrupt', 'lost', 'purging')
                        AND checked_at > $1)
          OR EXISTS (SELECT 1
                       FROM (SELECT since FROM lfs_missing_copies LIMIT 1000) m
                      WHERE m.since > $1)
       UNION ALL
      SELECT 'usage-changed'
       WHERE (SELECT max(closed_at) FROM pushes WHERE closed_at > $1) IS NOT NULL
       UNION ALL
      -- A burst is more than 20 pushes to one repository since a minute (60000 ms) before the last
      -- poll. Reports only its 21st push and every 20th version after it.
      SELECT 'push-burst'
       WHERE EXISTS (SELECT 1
                       FROM (SELECT repository_id, base_version, closed_at
                               FROM pushes
                              WHERE closed_at > CAST($1 AS BIGINT) - 60000
                              ORDER BY closed_at DESC
                              LIMIT 1000) u
                      GROUP BY u.repository_id
                     HAVING count(*) > 20
                        AND (count(CASE WHEN u.closed_at <= $1 THEN 1 END) <= 20
                             OR max(CASE
                                      WHEN u.base_version % 20 = 0 THEN u.closed_at
                                    END) > $1))
       UNION ALL
      -- Repeats for ten seconds (10000 ms) after the lease expired, because goals allow a late
      -- router some time.
      SELECT 'push-in-doubt'
       WHERE EXISTS (SELECT 1
                       FROM (SELECT lease_until FROM pushes WHERE state = 'open' LIMIT 1000) u
                      WHERE u.lease_until > CAST($1 AS BIGINT) - 10000
                        AND u.lease_until < (SELECT now FROM clock))
       UNION ALL
      -- Over-replicated repositories share the index and may be numerous, so they count towards the
      -- limit.
      SELECT 'replication-changed'
       WHERE EXISTS (SELECT 1
                       FROM (SELECT created_at, replica_count, replication_factor
                               FROM repositories
                              WHERE miscounted
                              ORDER BY id DESC
                              LIMIT 1000) newest
                      WHERE newest.replica_count < newest.replication_factor
                        AND newest.created_at > $1)
       UNION ALL
      SELECT 'mirror-read'
       WHERE EXISTS (SELECT 1
                       FROM (SELECT awaited_since
                               FROM mirrors
                              WHERE due_at <= (SELECT now FROM clock)
                              ORDER BY due_at DESC
                              LIMIT 1000) due
                      WHERE due.awaited_since > $1)
          OR EXISTS (SELECT 1
                       FROM (SELECT requested_at, answered_at FROM mirror_lookups LIMIT 1000) l
                      WHERE l.requested_at > $1 AND l.answered_at IS NULL)
       UNION ALL
      -- Whoever changes the record of a repository requests a backup of it.
      SELECT 'requested'
       WHERE EXISTS (SELECT 1 FROM fleet_settings WHERE backup_store IS NOT NULL)
         AND EXISTS (SELECT 1
                       FROM (SELECT record_version
                               FROM repositories
                              WHERE backup_due_since < 0
                              ORDER BY backup_due_since
                              LIMIT 1000) requested
                      WHERE requested.record_version > $1
                        AND requested.record_version <= (SELECT now FROM clock))
    )
    SELECT (SELECT now FROM clock) AS now,
           (SELECT string_agg(name, ' ') FROM events) AS events,
           -- min forces one lookup in findings_repaired, whatever the planner estimates.
           (SELECT string_agg(g.goal, ' ')
              FROM goal_states g
             WHERE NOT g.is_lower_bound
               AND (SELECT min(n.ineffective)
                      FROM findings n
                     WHERE n.goal = g.goal AND n.repaired_at IS NOT NULL) IS NOT NULL) AS repaired,
           (SELECT COALESCE(max(finished_at), 0) FROM attempt_history) > $1 AS any_finished,
           EXISTS (SELECT 1 FROM circuit_breakers WHERE tripped) AS any_tripped,
           EXISTS (SELECT 1 FROM fileservers WHERE intent = 'evacuate')
             OR EXISTS (SELECT 1 FROM usage_changes) AS needs_counting";

#[derive(sqlx_macros::FromRow)]
struct ProbeRow {
    now: Timestamp,
    events: Option<String>,
    repaired: Option<String>,
    any_finished: bool,
    any_tripped: bool,
    needs_counting: bool,
}

/// What one poll has found.
#[derive(Debug)]
pub struct Changes {
    /// The database time at which the probes started.
    pub polled_at: Timestamp,
    /// Omits operator requests, which the API raises directly, and [`GoalEvent::RepairFinished`].
    pub events: BTreeSet<GoalEvent>,
    /// Goals with a successful attempt that no evaluation has checked yet. Omits goals whose last
    /// result was truncated, because further evaluations might not check it either.
    pub repaired: Vec<String>,
    /// Goals with a finding that another goal's attempt may have resolved.
    pub affected: Vec<String>,
    /// Whether a circuit breaker is tripped.
    pub any_tripped: bool,
    /// Whether a fileserver is draining, or the usage of an owner has changes to fold.
    pub needs_counting: bool,
}

/// Returns the changes after `since`, by the database clock.
pub async fn poll(db: &Database, since: Timestamp) -> Result<Changes> {
    let row: ProbeRow = db.read(PROBES).bind(since).fetch_one().await?;
    let events = row.events.unwrap_or_default();
    let repaired = row.repaired.unwrap_or_default();
    let affected =
        if row.any_finished { goals_affected_by_repairs(db, since).await? } else { Vec::new() };
    Ok(Changes {
        polled_at: row.now,
        events: events.split_whitespace().filter_map(|name| name.parse().ok()).collect(),
        repaired: repaired.split_whitespace().map(str::to_owned).collect(),
        affected,
        any_tripped: row.any_tripped,
        needs_counting: row.needs_counting,
    })
}

/// Returns the goals that have a finding for a repository on which another goal's attempt succeeded
/// after `since`. That attempt may have resolved the finding, as a resync does for a last replica.
/// Examines only the last 1,000 finished attempts.
async fn goals_affected_by_repairs(db: &Database, since: Timestamp) -> Result<Vec<String>> {
    // `CROSS JOIN` makes SQLite start from the recent attempts.
    db.read(
        r"/* change_probes::goals_affected_by_repairs */
          SELECT DISTINCT f.goal || ''
            FROM (SELECT goal, repository_id, outcome
                    FROM attempt_history
                   WHERE finished_at > $1
                   ORDER BY finished_at DESC
                   LIMIT 1000) h
           CROSS JOIN findings f
           WHERE f.repository_id = h.repository_id
             AND h.outcome = 'succeeded'
             AND f.goal <> h.goal",
    )
    .bind(since)
    .scalars()
    .await
}
