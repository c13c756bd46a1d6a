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

/// Statements that return whether their event occurred after `$1`.
const PROBES: [(GoalEvent, &str); 11] = [
    (
        GoalEvent::ReplicaStale,
        r"/* change_probes::replica_stale */
          SELECT EXISTS (SELECT 1
                           FROM (SELECT fileserver_id, state, out_of_sync_since
                                   FROM replicas
                                  WHERE NOT in_sync
                                  ORDER BY repository_id, fileserver_id
                                  LIMIT 1000) r
                          CROSS JOIN fileservers f
                          WHERE f.id = r.fileserver_id
                            AND f.health = 'online'
                            AND r.state IN ('live', 'leaving')
                            AND (r.out_of_sync_since > $1 OR f.health_since > $1))",
    ),
    // Finds a replica that missed a push even if more than 1,000 others are out of sync. The join
    // order is fixed because SQLite would start from all of those.
    (
        GoalEvent::ReplicaStale,
        r"/* change_probes::push_missed */
          SELECT EXISTS (SELECT 1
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
                            AND f.health <> 'offline')",
    ),
    (
        GoalEvent::ReplicaAdded,
        r"/* change_probes::replica_added */
          SELECT EXISTS (SELECT 1
                           FROM fileservers f
                          WHERE (SELECT max(h.finished_at)
                                   FROM attempt_history h
                                  WHERE h.destination_id = f.id
                                    AND h.outcome = 'succeeded'
                                    AND h.step IN ('replicate', 'move')) > $1)",
    ),
    (
        GoalEvent::ReplicaQuarantined,
        r"/* change_probes::replica_quarantined */
          SELECT COALESCE(max(since), 0) > $1
            FROM quarantine",
    ),
    (
        GoalEvent::InventoryDrift,
        r"/* change_probes::inventory_drift */
          SELECT EXISTS (SELECT 1
                           FROM (SELECT found, since FROM inventory_drift LIMIT 1000) i
                          WHERE i.found <> 'untracked' AND i.since > $1)",
    ),
    (
        GoalEvent::LfsChanged,
        r"/* change_probes::lfs_changed */
          SELECT EXISTS (SELECT 1
                           FROM lfs_objects
                          WHERE state IN ('missing', 'corrupt', 'lost', 'purging')
                            AND checked_at > $1)",
    ),
    (
        GoalEvent::UsageChanged,
        r"/* change_probes::push_closed */
          SELECT max(closed_at) IS NOT NULL
            FROM pushes
           WHERE closed_at > $1",
    ),
    // A burst is more than 20 pushes to one repository since a minute (60000 ms) before `$1`.
    // Reports only its 21st push and every 20th version after it.
    (
        GoalEvent::PushBurst,
        r"/* change_probes::push_burst */
          SELECT EXISTS (SELECT 1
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
                                        END) > $1))",
    ),
    // Repeats for ten seconds (10000 ms) after the lease expired, because goals allow a late router
    // some time.
    (
        GoalEvent::PushInDoubt,
        r"/* change_probes::push_in_doubt */
          SELECT EXISTS (SELECT 1
                           FROM (SELECT lease_until FROM pushes WHERE state = 'open' LIMIT 1000) u
                          WHERE u.lease_until > CAST($1 AS BIGINT) - 10000
                            AND u.lease_until < (SELECT now FROM clock))",
    ),
    // Over-replicated repositories share the index and may be numerous, so they count towards the
    // limit.
    (
        GoalEvent::ReplicationChanged,
        r"/* change_probes::created_under_replicated */
          SELECT EXISTS (SELECT 1
                           FROM (SELECT created_at, replica_count, replication_factor
                                   FROM repositories
                                  WHERE miscounted
                                  ORDER BY id DESC
                                  LIMIT 1000) newest
                          WHERE newest.replica_count < newest.replication_factor
                            AND newest.created_at > $1)",
    ),
    // Whoever changes a repository's record requests a backup of it.
    (
        GoalEvent::Requested,
        r"/* change_probes::record_changed */
          SELECT EXISTS (SELECT 1 FROM fleet_settings WHERE backup_store IS NOT NULL)
             AND EXISTS (SELECT 1
                           FROM (SELECT record_version
                                   FROM repositories
                                  WHERE backup_due_since < 0
                                  ORDER BY backup_due_since
                                  LIMIT 1000) requested
                          WHERE requested.record_version > $1
                            AND requested.record_version <= (SELECT now FROM clock))",
    ),
];

/// Returns the events that the probes detect after `since`, by the database clock. Omits operator
/// requests, which the API raises directly, and [`GoalEvent::RepairFinished`]; see
/// [`goals_with_repairs`].
pub async fn events_since(db: &Database, since: Timestamp) -> Result<BTreeSet<GoalEvent>> {
    // A time in the future predates a backward clock step, and would be reported until then.
    let recorded: Vec<String> = db
        .read(
            r"/* change_probes::recorded */
              SELECT replace(name, 'event@', '')
                FROM counters
               WHERE name LIKE 'event@%'
                 AND value > $1
                 AND value <= (SELECT now FROM clock)",
        )
        .bind(since)
        .scalars()
        .await?;

    let mut events: BTreeSet<_> = recorded.iter().filter_map(|name| name.parse().ok()).collect();
    for (event, sql) in PROBES {
        let occurred: bool = db.read(sql).bind(since).scalar().await?;
        if occurred {
            events.insert(event);
        }
    }
    Ok(events)
}

/// Returns the goals with a successful attempt that no evaluation has checked yet. Omits goals
/// whose last result was truncated, because further evaluations might not check it either.
pub async fn goals_with_repairs(db: &Database) -> Result<Vec<String>> {
    // `min` forces one lookup in `findings_repaired`, whatever the planner estimates.
    db.read(
        r"/* change_probes::goals_with_repairs */
          SELECT g.goal
            FROM goal_states g
           WHERE NOT g.is_lower_bound
             AND (SELECT min(f.ineffective)
                    FROM findings f
                   WHERE f.goal = g.goal AND f.repaired_at IS NOT NULL) IS NOT NULL",
    )
    .scalars()
    .await
}

/// Returns the goals that have a finding for a repository on which another goal's attempt succeeded
/// after `since`. That attempt may have resolved the finding, as a resync does for a last replica.
/// Examines only the last 1,000 finished attempts.
pub async fn goals_affected_by_repairs(db: &Database, since: Timestamp) -> Result<Vec<String>> {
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
