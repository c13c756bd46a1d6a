-- The current definition of every view, in alphabetical order. views.md documents the stable ones.
-- This file is for reading: to change a view, add a migration.
-- <!-- The rest is generated: INSTA_UPDATE=always script/test reference_is_current -->

-- From migrations/0200_evidence.sql.
CREATE VIEW backup_details AS
  SELECT c.repository_id, c.id AS chain_id, c.bytes, c.backed_up_at, c.verified_at, c.error,
         c.unverified_points, c.superseded_at,
         (SELECT e.id FROM expirable_backup_chains e WHERE e.id = c.id) IS NOT NULL AS expirable
    FROM backup_chains c;

-- From migrations/0340_facts/postgres.sql.
CREATE VIEW branch_rule_details AS
  SELECT r.value ->> 'name' AS rule, r.value -> 'repositories' AS repository_patterns,
         r.value -> 'labels' AS labels, r.value -> 'refs' AS ref_patterns,
         NULLIF(r.value -> 'users', 'null') AS user_patterns,
         CAST(r.value ->> 'allow_force_push' AS BOOLEAN) AS allow_force_push,
         CAST(r.value ->> 'allow_deletion' AS BOOLEAN) AS allow_deletion
    FROM branch_rules b, jsonb_array_elements(CAST(b.rules AS JSONB)) r
   WHERE b.id = 1;

-- From migrations/0340_facts/sqlite.sql.
CREATE VIEW branch_rule_details AS
  SELECT r.value ->> 'name' AS rule, r.value ->> 'repositories' AS repository_patterns,
         r.value ->> 'labels' AS labels, r.value ->> 'refs' AS ref_patterns,
         r.value ->> 'users' AS user_patterns,
         r.value ->> 'allow_force_push' AS allow_force_push,
         r.value ->> 'allow_deletion' AS allow_deletion
    FROM branch_rules b, json_each(b.rules) r
   WHERE b.id = 1;

-- From migrations/0100_baseline/views.sql.
-- repository_redundancy restricted to candidates. A recheck reads that view in place of this one,
-- so both must return the same values.
-- The second branch covers single-fault candidates, of which a failed fileserver produces hundreds
-- of thousands. It derives their counts from the candidate row, without reading their replicas.
CREATE VIEW candidate_redundancy AS
  SELECT p.*
    FROM candidates s
   CROSS JOIN repository_redundancy p
   WHERE p.repository_id = s.repository_id AND NOT s.single_fault
  UNION ALL
  SELECT s.repository_id,
         (SELECT p.name FROM repositories p WHERE p.id = s.repository_id),
         (SELECT p.owner FROM repositories p WHERE p.id = s.repository_id),
         (SELECT p.bytes FROM repositories p WHERE p.id = s.repository_id),
         (SELECT p.created_at FROM repositories p WHERE p.id = s.repository_id),
         TRUE, s.replication_factor::BIGINT, s.replica_count::BIGINT,
         s.replica_count - CASE WHEN f.empty_since IS NOT NULL THEN 1
                                WHEN f.lost_at IS NOT NULL AND f.health = 'offline' THEN 1
                                WHEN NOT f.counts_for_replication OR f.health <> 'online' THEN 0
                                ELSE 1 END::BIGINT,
         s.replica_count - CASE WHEN f.empty_since IS NOT NULL OR f.health = 'offline' THEN 1
                                WHEN NOT f.counts_for_replication OR f.health <> 'online' THEN 0
                                ELSE 1 END::BIGINT,
         s.replica_count - CASE WHEN f.counts_for_replication THEN 0 ELSE 1 END::BIGINT,
         s.replica_count - CASE WHEN f.counts_for_replication AND f.health <> 'online' THEN 0
                                ELSE 1 END::BIGINT,
         s.replica_count - CASE WHEN f.counts_for_replication THEN 0 ELSE 1 END::BIGINT,
         CASE WHEN f.counts_for_replication AND f.health = 'online'
              THEN (SELECT r.out_of_sync_since FROM replicas r
                     WHERE r.repository_id = s.repository_id AND r.fileserver_id = f.id
                       AND NOT r.in_sync) END,
         CASE WHEN EXISTS (SELECT 1 FROM racks WHERE zone IS NOT NULL)
              THEN (SELECT p.may_be_uneven FROM repository_redundancy p
                     WHERE p.repository_id = s.repository_id) IS TRUE
              ELSE FALSE END,
         (SELECT p.availability FROM repository_redundancy p WHERE p.repository_id = s.repository_id)
    FROM candidates s
    JOIN fileservers f ON f.id = s.faulty_fileserver_id;

-- From migrations/0100_baseline/postgres.sql.
-- The database's current time. All leases use this clock.
CREATE VIEW clock AS SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint AS now;

-- From migrations/0100_baseline/sqlite.sql.
-- The database's current time. All leases use this clock.
CREATE VIEW clock AS SELECT CAST(unixepoch('subsec') * 1000 AS INTEGER) AS now;

-- From migrations/0100_baseline/views.sql.
CREATE VIEW closed_findings AS
  SELECT h.id AS finding_id, h.goal, g.severity, h.repair, h.priority, h.subject,
         h.repository_id, COALESCE(p.removed_name, p.name) AS repository,
         CASE WHEN h.subject LIKE 'owner:%' THEN substr(h.subject, 7) ELSE p.owner END AS owner,
         h.fileserver_id, f.name AS fileserver, h.reason, h.evidence, h.opened_at, h.closed_at,
         h.tries, h.ineffective
    FROM finding_history h
    LEFT JOIN goal_states g ON g.goal = h.goal
    LEFT JOIN repositories p ON p.id = h.repository_id
    LEFT JOIN fileservers f ON f.id = h.fileserver_id;

-- From migrations/0100_baseline/views.sql.
CREATE VIEW countable_replicas AS
  SELECT r.repository_id, r.fileserver_id,
         (SELECT f.rack_id FROM fileservers f WHERE f.id = r.fileserver_id) AS rack_id,
         r.in_sync, r.out_of_sync_since,
         (SELECT (SELECT k.zone FROM racks k WHERE k.id = f.rack_id)
            FROM fileservers f WHERE f.id = r.fileserver_id) AS zone
    FROM replicas r
   WHERE r.state = 'live'
     AND r.fileserver_id NOT IN (SELECT id FROM fileservers WHERE NOT counts_for_replication);

-- From migrations/0340_facts/tables.sql.
CREATE VIEW disk_growth AS
  SELECT f.id AS fileserver_id, f.name AS fileserver, f.disk_used, f.disk_free, m.minute AS since,
         CAST((f.disk_used - m.disk_used) * 86400000.0 / (f.seen_at - m.minute) AS BIGINT)
           AS bytes_per_day,
         CASE WHEN f.disk_used > m.disk_used
              THEN CAST(f.disk_free AS DOUBLE PRECISION) / (f.disk_used - m.disk_used)
                   * (f.seen_at - m.minute) / 86400000 END AS days_left
    FROM fileservers f
    JOIN fileserver_minutes m
      ON m.fileserver_id = f.id
     AND m.minute = (SELECT min(minute) FROM fileserver_minutes WHERE fileserver_id = f.id)
   WHERE f.seen_at >= m.minute + 3600000;

-- From migrations/0100_baseline/views.sql.
-- Repositories whose backup is out of date, including removed and purged ones.
CREATE VIEW due_backups AS
  SELECT repository_id, due_since, bytes,
         CASE WHEN due_since < 0 THEN 'backup requested'
              WHEN due_since = 0 THEN 'no backup yet'
              ELSE 'changed since the last backup' END AS reason
    FROM (SELECT id AS repository_id, backup_due_since AS due_since, bytes
            FROM repositories
           WHERE backup_due_since IS NOT NULL
          UNION ALL
          SELECT repository_id, backup_due_since, CAST(0 AS BIGINT)
            FROM tombstones
           WHERE backup_due_since IS NOT NULL) AS due;

-- From migrations/0330_history.sql.
CREATE VIEW events AS
  SELECT at, ended_at, COALESCE(ended_at, (SELECT now FROM clock)) - at AS duration_ms,
         kind, subject, event, CAST(NULL AS TEXT) AS actor,
         CASE WHEN kind = 'repair' THEN succeeded || ' succeeded and ' || failed || ' failed'
              ELSE message END AS message
    FROM event_log
   UNION ALL
  SELECT at, at, CAST(0 AS BIGINT), CAST('action' AS TEXT), subject, action, actor,
         COALESCE(reason, '')
    FROM audit_log
   WHERE action NOT IN ('breaker.hold', 'breaker.clear');

-- From migrations/0100_baseline/views.sql.
-- Chains that may be deleted: those with a newer verified chain, and those of removed repositories.
CREATE VIEW expirable_backup_chains AS
  SELECT c.id, c.repository_id, c.chain, c.bytes, c.superseded_at
    FROM backup_chains c
   WHERE c.superseded_at IS NOT NULL
     AND (EXISTS (SELECT 1 FROM backup_chains n
                   WHERE n.repository_id = c.repository_id AND n.id > c.id AND n.verified_at + 0 > 0)
          OR (SELECT p.id FROM repositories p
               WHERE p.id = c.repository_id AND p.removed_at IS NULL) IS NULL);

-- From migrations/0305_purges.sql.
CREATE VIEW expired_objects AS
  SELECT e.repository_id, e.fileserver_id, e.since,
         (SELECT u.id FROM pushes u WHERE u.repository_id = e.repository_id LIMIT 1) IS NULL AS idle
    FROM object_expiries e
   WHERE e.since <= (SELECT now FROM clock) - 2592000000;

-- From migrations/0100_baseline/postgres.sql.
-- The ready findings of one goal and priority class are a queue. Only one of them stores the limit
-- that the queue waits for, because it changes several times a second. The subquery runs only once.
CREATE VIEW explained_findings AS
  SELECT n.*,
         CASE WHEN n.state = 'ready' AND n.deferral IS NULL
              THEN (SELECT jsonb_object_agg(q.goal || ' ' || q.priority_class, q.deferral)
                      FROM findings q
                     WHERE q.state || '' = 'ready' AND q.deferral IS NOT NULL)
                   -> (n.goal || ' ' || n.priority_class)
              ELSE n.deferral END AS explanation
    FROM findings n;

-- From migrations/0100_baseline/sqlite.sql.
-- See postgres.sql.
CREATE VIEW explained_findings AS
  SELECT n.*,
         CASE WHEN n.state = 'ready' AND n.deferral IS NULL
              THEN (SELECT q.deferral
                      FROM findings q
                     WHERE q.state || '' = 'ready' AND q.deferral IS NOT NULL
                       AND q.goal = n.goal AND q.priority_class = n.priority_class
                     LIMIT 1)
              ELSE n.deferral END AS explanation
    FROM findings n;

-- From migrations/0100_baseline/views.sql.
-- Defines failing evaluations for both the health code GOAL_STALE and the goal goals-evaluate.
CREATE VIEW failing_goals AS
  SELECT goal, failures, error, evaluated_at
    FROM goal_states
   WHERE failures >= 3;

-- From migrations/0100_baseline/views.sql.
CREATE VIEW failure_domains AS
  SELECT f.id AS fileserver_id, CASE WHEN z.zones > 1 THEN 'zone' ELSE 'rack' END AS level,
         CASE WHEN z.zones > 1 THEN COALESCE(k.zone, '(none)') ELSE k.name END AS domain
    FROM fileservers f
    JOIN racks k ON k.id = f.rack_id
   CROSS JOIN (SELECT count(DISTINCT COALESCE(zone, '')) AS zones FROM racks
                WHERE id IN (SELECT rack_id FROM fileservers WHERE counts_for_replication)) AS z;

-- From migrations/0100_baseline/views.sql.
-- The optional features that are in use. A goal that requires another one is off.
CREATE VIEW features AS
  SELECT 'backups' AS name FROM fleet_settings WHERE backup_store IS NOT NULL
  UNION ALL SELECT 'lfs' FROM fleet_settings WHERE lfs_store IS NOT NULL
  UNION ALL SELECT 'mirrors' WHERE EXISTS (SELECT 1 FROM mirrors)
  UNION ALL SELECT 'webhooks' WHERE EXISTS (SELECT 1 FROM webhook_subscriptions)
  UNION ALL SELECT 'zones' WHERE EXISTS (SELECT 1 FROM racks WHERE zone IS NOT NULL);

-- From migrations/0320_lfs_copies.sql.
-- Bytes in transit per fileserver, which disk_used does not reflect yet:
--   arriving  transfers that are queued or running
--   landed    new copies that finished since the last heartbeat
--   leaving   replicas being moved or removed, plus quarantine if whole_disk is set, or else
--             replicas quarantined since the last heartbeat
-- A resync may transfer a whole repository but mostly adds little, so it is arriving without raising
-- the utilization.
-- inodes_in and inodes_out estimate the same in inodes, at Inodes::PER_REPLICA for each replica.
-- A base leaves only with the last replica that links it. LFS objects count in full for each replica.
-- Correlated subqueries force index lookups regardless of planner estimates.
CREATE VIEW fileserver_flows AS
  SELECT f.id AS fileserver_id, CAST(COALESCE(sum(m.arriving), 0) AS BIGINT) AS arriving,
         CAST(COALESCE(sum(m.landed), 0) AS BIGINT) AS landed, CAST(COALESCE(sum(m.leaving), 0) AS BIGINT) AS leaving,
         CAST(COALESCE(sum(m.replicas_in * per_replica.inodes), 0) AS BIGINT) AS inodes_in,
         CAST(COALESCE(sum(m.replicas_out * per_replica.inodes), 0) AS BIGINT) AS inodes_out,
         CAST(f.disk_used + COALESCE(sum(m.arriving * m.replicas_in + COALESCE(m.landed, 0) - m.leaving), 0)
              AS DOUBLE PRECISION)
           / NULLIF(f.capacity, 0) AS byte_utilization,
         CAST(f.inodes_used + COALESCE(sum((m.replicas_in - m.replicas_out) * per_replica.inodes), 0)
              AS DOUBLE PRECISION)
           / NULLIF(f.inodes_total, 0) AS inode_utilization
    FROM fileservers f
    LEFT JOIN (SELECT a.destination_id AS fileserver_id, a.bytes AS arriving, 0 AS landed, 0 AS leaving,
                      CASE WHEN s.places_copy THEN 1 ELSE 0 END AS replicas_in, 0 AS replicas_out
                 FROM attempts a
                 JOIN steps s ON s.name = a.step
                WHERE s.transfers_data
               UNION ALL
               SELECT g.id, 0, (SELECT sum(h.bytes) FROM attempt_history h
                                 WHERE h.destination_id = g.id AND h.finished_at > g.seen_at - 3000
                                   AND h.finished_at > (SELECT now FROM clock) - 120000
                                   AND h.outcome = 'succeeded'
                                   AND h.step IN (SELECT name FROM steps WHERE places_copy)), 0,
                      (SELECT count(*) FROM attempt_history h
                        WHERE h.destination_id = g.id AND h.finished_at > g.seen_at - 3000
                          AND h.finished_at > (SELECT now FROM clock) - 120000
                          AND h.outcome = 'succeeded'
                          AND h.step IN (SELECT name FROM steps WHERE places_copy)), 0
                 FROM fileservers g
               UNION ALL
               SELECT (SELECT d.fileserver_id FROM findings d WHERE d.id = a.finding_id), 0, 0,
                      COALESCE((SELECT r.bytes - COALESCE((SELECT r.shared_bytes FROM fileserver_bases b
                                                            WHERE b.base_id = r.base_id
                                                              AND b.fileserver_id = r.fileserver_id AND b.links > 1), 0)
                                       + COALESCE((SELECT l.bytes FROM lfs_sizes l
                                                    WHERE l.repository_id = r.repository_id), 0)
                                  FROM replicas r
                                 WHERE r.repository_id = a.repository_id AND r.base_id IS NOT NULL
                                   AND r.fileserver_id = (SELECT d.fileserver_id FROM findings d
                                                           WHERE d.id = a.finding_id)), a.bytes), 0, 1
                 FROM attempts a
                WHERE a.step IN (SELECT name FROM steps WHERE adds_replica AND drops_replica)
               UNION ALL
               SELECT gone.fileserver_id, 0, 0,
                      gone.own_bytes + COALESCE((SELECT b.bytes FROM fileserver_bases b
                                                  WHERE b.base_id = gone.base_id AND b.fileserver_id = gone.fileserver_id
                                                    AND b.links = gone.links), 0), 0, gone.links
                 FROM (SELECT fileserver_id, base_id, count(*) AS links,
                              sum(bytes - shared_bytes
                                  + COALESCE((SELECT l.bytes FROM lfs_sizes l
                                               WHERE l.repository_id = r.repository_id), 0)) AS own_bytes
                         FROM replicas r
                        WHERE state IN ('leaving', 'removing')
                        GROUP BY fileserver_id, base_id) AS gone
               UNION ALL
               SELECT q.fileserver_id, 0, 0, sum(q.bytes), 0, count(*)
                 FROM fileservers g
                 JOIN quarantine q ON q.fileserver_id = g.id
                WHERE g.whole_disk
                GROUP BY q.fileserver_id
               UNION ALL
               SELECT q.fileserver_id, 0, 0, q.bytes, 0, 1
                 FROM quarantine q
                WHERE q.since > (SELECT now FROM clock) - 120000
                  AND q.since > (SELECT g.seen_at FROM fileservers g
                                  WHERE g.id = q.fileserver_id AND NOT g.whole_disk)
              ) m ON m.fileserver_id = f.id
   CROSS JOIN (SELECT 32 AS inodes) AS per_replica
   GROUP BY f.id;

-- From migrations/0200_evidence.sql.
CREATE VIEW fileserver_status AS
  SELECT f.id AS fileserver_id, f.name AS fileserver, f.rack_id, k.name AS rack, k.zone,
         f.intent, f.health, f.health_since, f.counts_for_replication, f.accepts_replicas,
         f.capacity, f.disk_used, f.disk_free, f.disk_state,
         f.inodes_total, f.inodes_used, w.byte_utilization, w.inode_utilization,
         CASE WHEN w.inode_utilization > w.byte_utilization THEN w.inode_utilization
              ELSE w.byte_utilization END AS utilization,
         f.load, f.processes, f.long_reads, f.seen_at, f.self_test_error,
         f.drain_since, f.drain_replicas, f.drain_left, f.lost_at, f.agent_version, f.git_version,
         f.weight,
         CASE WHEN f.capacity * f.percent_full / 100 <= f.disk_used THEN f.disk_used
              ELSE f.capacity * f.percent_full / 100 END AS effective_used,
         f.agent_version_number, f.git_version_number
    FROM fileservers f
    JOIN racks k ON k.id = f.rack_id
    LEFT JOIN fileserver_flows w ON w.fileserver_id = f.id;

-- From migrations/0200_evidence.sql.
CREATE VIEW fleet_status AS
  SELECT CAST(max_utilization AS DOUBLE PRECISION) / 100 AS max_utilization,
         default_replication_factor, min_replication_factor,
         CASE WHEN backup_store IS NOT NULL THEN backup_store_since END AS backup_store_since,
         CASE WHEN lfs_store IS NOT NULL THEN lfs_suspect_since END AS lfs_suspect_since
    FROM fleet_settings
   WHERE id = 1;

-- From migrations/0100_baseline/views.sql.
-- Quarantined replicas on fileservers that a strict rule forbids. allowed_replicas counts those that
-- are countable, verified, in sync and online; all replicas of a removed repository are `removing`.
-- Without strict rules, the quarantine is not read.
CREATE VIEW forbidden_copies AS
  SELECT *
    FROM (SELECT q.repository_id, q.fileserver_id, q.path, q.bytes, q.since,
                 (SELECT min(x.goal || '') FROM forbidden_placements x
                   WHERE x.repository_id = q.repository_id AND x.fileserver_id = q.fileserver_id
                     AND x.strict) AS rule,
                 (SELECT p.replication_factor FROM repositories p
                   WHERE p.id = q.repository_id) AS replication_factor,
                 (SELECT count(*) FROM replicas r
                   WHERE r.repository_id = q.repository_id AND r.in_sync AND r.verified_at IS NOT NULL
                     AND (r.state = 'live' OR (SELECT p.removed_at FROM repositories p
                                                WHERE p.id = q.repository_id) IS NOT NULL)
                     AND r.fileserver_id NOT IN (SELECT id FROM fileservers
                                                  WHERE NOT counts_for_replication OR health <> 'online')
                     AND (SELECT count(*) FROM forbidden_placements x
                           WHERE x.repository_id = r.repository_id AND x.fileserver_id = r.fileserver_id
                             AND x.strict) = 0) AS allowed_replicas
            FROM quarantine q
           WHERE q.fileserver_id IN (SELECT fileserver_id FROM restriction_verdicts
                                      WHERE strict AND NOT allowed)) AS c
   WHERE rule IS NOT NULL;

-- From migrations/0100_baseline/views.sql.
CREATE VIEW forbidden_placements AS
  SELECT p.id AS repository_id, v.fileserver_id, v.goal, v.strict
    FROM repositories p
    JOIN restriction_verdicts v ON v.restriction_id = p.restriction_id
   WHERE NOT v.allowed;

-- From migrations/0100_baseline/views.sql.
-- The result of an earlier version of a goal says nothing about the version in force.
-- ready_since reads all of a goal's findings.
CREATE VIEW goal_status AS
  SELECT g.goal, CASE WHEN g.completed_digest <> g.digest THEN 'unknown' ELSE g.state END AS state,
         g.findings, g.is_lower_bound, g.evaluated_at, g.finished_at, g.duration_ms,
         g.failures, g.error,
         EXISTS (SELECT 1 FROM exceptions p WHERE p.kind = 'pause' AND p.target = g.goal
                    AND (p.until IS NULL OR p.until > (SELECT now FROM clock))) AS paused,
         EXISTS (SELECT 1 FROM circuit_breakers b WHERE b.name = 'goal:' || g.goal AND b.tripped) AS breaker_tripped,
         (SELECT n.repair
            FROM findings n
           WHERE n.goal = g.goal
           ORDER BY n.goal, n.subject
           LIMIT 1) AS repair,
         (SELECT min(n.next_at + 0)
            FROM findings n
           WHERE n.goal = g.goal AND n.state || '' = 'ready') AS ready_since
    FROM goal_states g;

-- From migrations/0100_baseline/views.sql.
-- Replicas that can serve the authoritative refs. A suspect fileserver has missed only one
-- heartbeat, so its replicas are included.
CREATE VIEW healthy_replicas AS
  SELECT r.repository_id, r.fileserver_id
    FROM replicas r
   WHERE r.in_sync AND r.state IN ('live', 'leaving')
     AND r.fileserver_id NOT IN (SELECT id FROM fileservers
                                  WHERE health = 'offline' OR empty_since IS NOT NULL);

-- From migrations/0350_forges.sql.
CREATE VIEW held_mirrors AS
  SELECT h.repository_id, h.kind, h.reason,
         h.kind = 'replaced'
           OR (COALESCE(h.relayed_at, 0) > (SELECT now FROM clock) - 600000
               AND (h.kind = 'denied'
                    OR (SELECT m.due_at FROM mirrors m WHERE m.repository_id = h.repository_id)
                       > (SELECT now FROM clock))) AS awaits_admin
    FROM mirror_holds h
   WHERE h.kind <> 'rule'
     AND (h.kind = 'gone'
          OR NOT EXISTS (SELECT 1
                           FROM mirror_holds other
                          WHERE other.repository_id = h.repository_id
                            AND (other.kind = 'gone'
                                 OR (other.kind = 'replaced' AND h.kind = 'denied'))));

-- From migrations/0100_baseline/views.sql.
-- The rows of repository_redundancy that are not healthy, found through indexes. A single-fault
-- candidate keeps its write quorum, so its rows are not read: it is degraded if it has no spare
-- replica and the fault is an offline or empty fileserver or an out-of-sync replica.
-- Repositories with a replica ahead of the database, an undecided push or a factor below the
-- minimum need not be candidates, and are always read.
-- risk defines the health codes for redundancy, which must not depend on goals that can be edited.
-- A new repository has five minutes to get its second replica. A replica is not missed while its
-- fileserver is within the grace period, or during the 30 seconds that it has to catch up.
CREATE VIEW impaired_repositories AS
  SELECT a.repository_id,
         (SELECT p.name FROM repositories p WHERE p.id = a.repository_id) AS repository,
         (SELECT p.owner FROM repositories p WHERE p.id = a.repository_id) AS owner,
         a.availability,
         CASE WHEN a.faulty_fileserver_id IN (SELECT id FROM fileservers WHERE NOT counts_for_replication)
              THEN 'under-replicated'
              WHEN a.faulty_fileserver_id IN (SELECT id FROM fileservers WHERE health = 'offline')
              THEN NULL
              ELSE (SELECT CASE WHEN p.intact_count = 0 AND p.initialized THEN 'no-replica'
                                WHEN p.healthy_count = 1 AND p.replication_factor > 1
                                 AND (p.complete_count > 1 OR p.created_at <= (SELECT now FROM clock) - 300000)
                                THEN 'last-replica'
                                WHEN p.replication_factor < (SELECT min_replication_factor FROM fleet_settings)
                                  OR p.replication_factor - p.healthy_count
                                     > (SELECT count(*) FROM replicas r
                                         WHERE r.repository_id = p.repository_id AND r.state IN ('live', 'leaving')
                                           AND (SELECT CASE WHEN f.health = 'offline' THEN f.counts_for_replication
                                                            ELSE r.out_of_sync_since > (SELECT now FROM clock) - 30000 END
                                                  FROM fileservers f WHERE f.id = r.fileserver_id))
                                THEN 'under-replicated' END
                      FROM repository_redundancy p
                     WHERE p.repository_id = a.repository_id) END AS risk
    FROM (SELECT c.repository_id, c.faulty_fileserver_id,
                 CASE WHEN NOT c.single_fault
                      THEN (SELECT h.availability
                              FROM repository_redundancy h
                             WHERE h.repository_id = c.repository_id)
                      WHEN c.replica_count = c.replication_factor
                       AND c.faulty_fileserver_id IN (
                             SELECT id FROM fileservers
                              WHERE health = 'offline' OR empty_since IS NOT NULL
                                 OR (counts_for_replication AND health = 'online'))
                      THEN 'degraded' END AS availability
            FROM live_candidates c
           WHERE NOT EXISTS (SELECT 1 FROM replicas_ahead l WHERE l.repository_id = c.repository_id)
             AND c.repository_id NOT IN (
                   SELECT repository_id FROM pushes WHERE state = 'open' AND undecided IS NOT NULL)
             AND (c.single_fault
                  OR (SELECT p.replication_factor FROM repositories p WHERE p.id = c.repository_id)
                     >= (SELECT min_replication_factor FROM fleet_settings))
          UNION ALL
          SELECT d.repository_id, CAST(NULL AS BIGINT),
                 (SELECT h.availability
                    FROM repository_redundancy h
                   WHERE h.repository_id = d.repository_id)
            FROM (SELECT repository_id FROM replicas_ahead
                  UNION
                  SELECT repository_id FROM pushes WHERE state = 'open' AND undecided IS NOT NULL
                  UNION
                  SELECT id FROM repositories
                   WHERE replication_factor < 3
                     AND replication_factor < (SELECT min_replication_factor FROM fleet_settings)) AS d) AS a
   WHERE a.availability <> 'healthy';

-- From migrations/0200_evidence.sql.
CREATE VIEW leftover_copies AS
  SELECT c.repository_id, c.fileserver_id, c.kind, c.since, c.path, c.bytes, c.reason,
         c.fileserver_id NOT IN (SELECT id FROM fileservers WHERE health <> 'online') AS online,
         c.path = (SELECT min(q.path) FROM quarantine q
                    WHERE q.repository_id = c.repository_id AND q.fileserver_id = c.fileserver_id) AS is_oldest,
         COALESCE((SELECT COALESCE(p.removed_name, p.name) FROM repositories p WHERE p.id = c.repository_id),
                  (SELECT t.name FROM tombstones t WHERE t.repository_id = c.repository_id)) AS repository,
         (SELECT p.owner FROM repositories p WHERE p.id = c.repository_id) AS owner,
         COALESCE((SELECT p.removed_at FROM repositories p WHERE p.id = c.repository_id),
                  (SELECT t.removed_at FROM tombstones t WHERE t.repository_id = c.repository_id)) AS removed_at,
         (SELECT t.removed_at FROM tombstones t WHERE t.repository_id = c.repository_id) IS NOT NULL
           AND (SELECT p.id FROM repositories p WHERE p.id = c.repository_id) IS NULL AS purged,
         (SELECT t.fork_source_id FROM tombstones t
           WHERE t.repository_id = c.repository_id) IS NOT NULL AS abandoned_fork,
         (SELECT count(*) FROM forbidden_placements x
           WHERE x.repository_id = c.repository_id AND x.fileserver_id = c.fileserver_id
             AND x.strict) > 0 AS forbidden,
         (SELECT count(*) FROM replicas r
           WHERE r.repository_id = c.repository_id AND r.scrubbed_at = 0 AND r.in_sync
             AND r.state IN ('live', 'leaving')
             AND r.fileserver_id NOT IN (SELECT id FROM fileservers
                                          WHERE health <> 'online')) > 0 AS awaits_scrub
    FROM (SELECT repository_id, fileserver_id, CAST('quarantined' AS TEXT) AS kind, since, path, bytes, reason
            FROM quarantine
           UNION ALL
          SELECT repository_id, fileserver_id, CAST('untracked' AS TEXT), since, CAST(NULL AS TEXT),
                 CAST(NULL AS BIGINT), CAST(NULL AS TEXT)
            FROM inventory_drift
           WHERE found = 'untracked') AS c;

-- From migrations/0320_lfs_copies.sql.
CREATE VIEW lfs_details AS
  SELECT o.repository_id, o.oid, o.bytes, o.state, o.checked_at,
         (SELECT p.removed_at FROM repositories p WHERE p.id = o.repository_id) IS NOT NULL AS removed,
         o.replicated
    FROM lfs_objects o
   WHERE EXISTS (SELECT 1 FROM fleet_settings WHERE lfs_store IS NOT NULL);

-- From migrations/0320_lfs_copies.sql.
CREATE VIEW lfs_gaps AS
  SELECT g.repository_id, g.fileserver_id, g.oid, g.bytes, g.since,
         g.fileserver_id NOT IN (SELECT id FROM fileservers
                                  WHERE health <> 'online' OR empty_since IS NOT NULL) AS online
    FROM (SELECT m.repository_id, m.fileserver_id, m.oid, m.since,
                 (SELECT o.bytes FROM lfs_objects o
                   WHERE o.repository_id = m.repository_id AND o.oid = m.oid
                     AND o.state || '' = 'intact' AND o.replicated) AS bytes,
                 (SELECT r.state FROM replicas r
                   WHERE r.repository_id = m.repository_id AND r.fileserver_id = m.fileserver_id) AS state
            FROM lfs_missing_copies m) AS g
   WHERE g.bytes IS NOT NULL AND g.state IN ('live', 'leaving');

-- From migrations/0320_lfs_copies.sql.
CREATE VIEW lfs_sizes AS
  SELECT id AS repository_id, lfs_bytes AS bytes
    FROM repositories
   WHERE lfs_bytes > 0 AND EXISTS (SELECT 1 FROM fleet_settings WHERE lfs_store = 'fileservers');

-- From migrations/0320_lfs_copies.sql.
CREATE VIEW lfs_unmoved AS
  SELECT o.repository_id, o.oid, o.bytes
    FROM fleet_settings s
   CROSS JOIN lfs_objects o
   WHERE s.lfs_store = 'fileservers' AND NOT o.replicated AND o.state <> 'purged';

-- From migrations/0100_baseline/views.sql.
-- A superset of the repositories that violate a placement goal, computed from indexes alone.
-- A candidate is single_fault if its replication factor is at least 3, all replicas are live and in
-- distinct racks, their zones are even, and exactly one is unhealthy. The replica count must equal
-- the replication factor, or exceed it by one if the unhealthy replica is on a lost fileserver. After
-- a fileserver failure most candidates are single_fault, and goals can handle them without reading
-- their rows.
-- Each anomaly has a weight, and single_fault requires a total of 1. CROSS JOIN makes SQLite start
-- from the few unhealthy fileservers instead of scanning all replicas.
CREATE VIEW live_candidates AS
  SELECT repository_id, single_fault,
         CASE WHEN single_fault THEN fileserver_id END AS faulty_fileserver_id,
         CASE WHEN single_fault THEN replication_factor END AS replication_factor,
         CASE WHEN single_fault THEN replication_factor + more END AS replica_count
    FROM (SELECT g.repository_id, g.fileserver_id, g.more,
                 COALESCE(p.replication_factor, 3) AS replication_factor,
                 g.weight = 1 AND g.more <= g.lost AND COALESCE(p.replication_factor, 3) >= 3 AS single_fault
            FROM (SELECT repository_id, sum(weight) AS weight, max(fileserver_id) AS fileserver_id,
                         max(more) AS more, max(lost) AS lost
                    FROM (SELECT id AS repository_id, CAST(NULL AS BIGINT) AS fileserver_id, 1 AS more, 0 AS lost,
                                 CASE WHEN replica_count = replication_factor + 1 AND rack_count = replica_count
                                      THEN 0 ELSE 2 END AS weight
                            FROM repositories
                           WHERE miscounted
                          UNION ALL
                          SELECT id, NULL, 0, 0, 2
                            FROM repositories
                           WHERE shares_rack
                          UNION ALL
                          SELECT repository_id, NULL, 0, 0, 2
                            FROM uneven_repositories
                          UNION ALL
                          SELECT repository_id, fileserver_id, 0, 0, 1
                            FROM replicas
                           WHERE NOT in_sync
                          UNION ALL
                          SELECT repository_id, NULL, 0, 0, 2
                            FROM replicas
                           WHERE state <> 'live'
                          UNION ALL
                          SELECT r.repository_id, f.id, 0,
                                 CASE WHEN NOT f.counts_for_replication AND f.intent IN ('serve', 'quiesce')
                                      THEN 1 ELSE 0 END, 1
                            FROM fileservers f
                           CROSS JOIN replicas r
                           WHERE r.fileserver_id = f.id
                             AND (NOT f.counts_for_replication OR f.health <> 'online')) AS s
                   GROUP BY repository_id) AS g
            LEFT JOIN repositories p ON p.id = g.repository_id AND p.replication_factor <> 3) AS graded;

-- From migrations/0200_evidence.sql.
CREATE VIEW mirror_status AS
  SELECT m.repository_id, p.name AS repository, p.owner, m.url, m.created_at AS mirrored_since,
         m.due_at, m.pulled_at, m.error,
         (SELECT r.reason FROM repository_refusals r WHERE r.repository_id = p.id) AS refusal,
         m.max_staleness_ms,
         CASE WHEN m.awaited_since > COALESCE(m.pulled_at, 0) THEN m.awaited_since END AS awaited_since
    FROM mirrors m
    JOIN repositories p ON p.id = m.repository_id
   WHERE p.removed_at IS NULL;

-- From migrations/0100_baseline/views.sql.
CREATE VIEW open_findings AS
  SELECT n.id AS finding_id, n.goal, g.severity, n.repair,
         CASE WHEN n.repair IS NULL AND n.notified_by IS NOT NULL THEN 'notified' ELSE n.state END AS state,
         n.priority, n.subject,
         n.repository_id, COALESCE(p.removed_name, p.name) AS repository,
         CASE WHEN n.subject LIKE 'owner:%' THEN substr(n.subject, 7) ELSE p.owner END AS owner,
         n.fileserver_id, f.name AS fileserver, k.name AS rack, k.zone, n.reason, n.evidence,
         COALESCE(CAST(n.hints ->> 'bytes' AS BIGINT), p.bytes) AS bytes, n.opened_at,
         n.explanation ->> 'why' AS wait_reason,
         COALESCE(n.explanation ->> 'fileserver', n.explanation ->> 'rack', n.explanation ->> 'name') AS waiting_on,
         n.next_at, n.tries, n.ineffective
    FROM explained_findings n
    LEFT JOIN goal_states g ON g.goal = n.goal
    LEFT JOIN repositories p ON p.id = n.repository_id
    LEFT JOIN fileservers f ON f.id = n.fileserver_id
    LEFT JOIN racks k ON k.id = f.rack_id;

-- From migrations/0200_evidence.sql.
CREATE VIEW owner_usage AS
  SELECT o.owner, o.repositories, o.git_bytes, o.lfs_bytes, o.git_bytes + o.lfs_bytes AS bytes,
         o.shared_bytes, o.grown_bytes, o.grown_since, CAST(0 AS BIGINT) AS removed_bytes
    FROM owners o
    LEFT JOIN (SELECT owner FROM usage_changes
                UNION
               SELECT owner FROM repositories WHERE removed_at IS NOT NULL) c ON c.owner = o.owner
   WHERE c.owner IS NULL
   UNION ALL
  SELECT c.owner,
         c.repositories + COALESCE(o.repositories, 0),
         c.git_bytes + COALESCE(o.git_bytes, 0),
         c.lfs_bytes + COALESCE(o.lfs_bytes, 0),
         c.git_bytes + c.lfs_bytes + c.removed_bytes + COALESCE(o.git_bytes + o.lfs_bytes, 0),
         c.shared_bytes + COALESCE(o.shared_bytes, 0),
         c.git_bytes + c.lfs_bytes + COALESCE(o.grown_bytes, 0),
         COALESCE(o.grown_since, 0),
         c.removed_bytes
    FROM (SELECT owner, sum(repositories)::BIGINT AS repositories, sum(git_bytes)::BIGINT AS git_bytes,
                 sum(lfs_bytes)::BIGINT AS lfs_bytes, sum(shared_bytes)::BIGINT AS shared_bytes,
                 sum(removed)::BIGINT AS removed, sum(removed_bytes)::BIGINT AS removed_bytes
            FROM (SELECT owner, repositories, git_bytes, lfs_bytes, shared_bytes, 0 AS removed,
                         0 AS removed_bytes
                    FROM usage_changes
                   UNION ALL
                  -- These are not folded into owners, because controllers of 0.1.0 would drop them.
                  SELECT owner, 0, 0, 0, shared_bytes, 1, bytes - shared_bytes + lfs_bytes
                    FROM repositories
                   WHERE removed_at IS NOT NULL) parts
           GROUP BY owner) c
    LEFT JOIN owners o ON o.owner = c.owner
   WHERE c.repositories + COALESCE(o.repositories, 0) + c.removed > 0;

-- From migrations/0100_baseline/views.sql.
-- The location of each countable replica, for placement rules. Other replicas are being replaced
-- anyway, and moving them as well would create a surplus.
CREATE VIEW placements AS
  SELECT p.id AS repository_id, p.name AS repository, p.owner, p.parent_id, p.bytes, p.replication_factor,
         f.id AS fileserver_id, f.name AS fileserver, k.name AS rack, k.zone,
         p.created_at, p.last_pushed_at, p.last_read_at, p.last_used_at
    FROM repositories p
    JOIN replicas r ON r.repository_id = p.id
    JOIN fileservers f ON f.id = r.fileserver_id
    JOIN racks k ON k.id = f.rack_id
   WHERE p.removed_at IS NULL AND r.state = 'live' AND f.counts_for_replication;

-- From migrations/0100_baseline/views.sql.
-- Every combination of repository and fileserver. The planner evaluates placement rules against
-- this view, for a few repositories at a time, to find the destinations that they forbid. Removed
-- repositories are included, because evacuations move their replicas.
CREATE VIEW possible_placements AS
  SELECT p.id AS repository_id, COALESCE(p.removed_name, p.name) AS repository, p.owner, p.parent_id,
         p.bytes, p.replication_factor, f.id AS fileserver_id, f.name AS fileserver, k.name AS rack, k.zone,
         p.created_at, p.last_pushed_at, p.last_read_at, p.last_used_at
    FROM repositories p
   CROSS JOIN fileservers f
    JOIN racks k ON k.id = f.rack_id;

-- From migrations/0340_facts/postgres.sql.
-- The patterns of a rule become one regular expression. OFFSET 0 has it built only once.
CREATE VIEW protected_repositories AS
  SELECT p.id AS repository_id, p.name AS repository, p.owner, r.rule
    FROM repositories p
    JOIN (SELECT rule, labels,
                 (SELECT string_agg(replace(replace(
                           regexp_replace(pattern, '([][\\^$.|?*+(){}])', '\\\1', 'g'),
                           '\*\*', '.*'), '\*', '[^/]*'), '|')
                    FROM jsonb_array_elements_text(repository_patterns) pattern) AS names
            FROM branch_rule_details
          OFFSET 0) r
      ON r.names IS NULL OR p.name ~ ('^(?:' || r.names || ')$')
   WHERE p.removed_at IS NULL
     AND (SELECT count(*) FROM jsonb_each_text(r.labels) needed
           WHERE NOT EXISTS (SELECT 1 FROM repository_labels l
                              WHERE l.repository_id = p.id AND l.key = needed.key
                                AND l.value = needed.value)) = 0;

-- From migrations/0340_facts/sqlite.sql.
-- A star of GLOB also matches slashes, so GLOB alone decides only if no star took one, or if all
-- stars are double. Otherwise the pattern and the name are consumed character by character.
CREATE VIEW protected_repositories AS
  WITH r AS MATERIALIZED (SELECT rule, repository_patterns, labels FROM branch_rule_details)
  SELECT p.id AS repository_id, p.name AS repository, p.owner, r.rule
    FROM repositories p, r
   WHERE p.removed_at IS NULL
     AND (r.repository_patterns = '[]' OR EXISTS (
           SELECT 1
             FROM json_each(r.repository_patterns) g
            WHERE CASE
                  WHEN p.name NOT GLOB replace(replace(g.value, '[', '[[]'), '?', '[?]') THEN FALSE
                  WHEN instr(replace(g.value, '**', ''), '*') = 0 THEN TRUE
                  WHEN length(p.name) - length(replace(p.name, '/', ''))
                       = length(g.value) - length(replace(g.value, '/', '')) THEN TRUE
                  ELSE EXISTS (
                    WITH RECURSIVE rest (pattern, name) AS (
                      SELECT g.value, p.name
                       UNION
                      SELECT substr(pattern, CASE WHEN pattern LIKE '**%' THEN 3 ELSE 2 END), name
                        FROM rest
                       WHERE pattern LIKE '*%'
                       UNION
                      SELECT substr(pattern, CASE WHEN pattern LIKE '*%' THEN 1 ELSE 2 END),
                             substr(name, 2)
                        FROM rest
                       WHERE name <> ''
                         AND CASE WHEN pattern LIKE '*%'
                                  THEN pattern LIKE '**%' OR name NOT LIKE '/%'
                                  ELSE substr(pattern, 1, 1) = substr(name, 1, 1) END)
                    SELECT 1 FROM rest WHERE pattern = '' AND name = '')
                  END))
     AND (SELECT count(*) FROM json_each(r.labels) needed
           WHERE NOT EXISTS (SELECT 1 FROM repository_labels l
                              WHERE l.repository_id = p.id AND l.key = needed.key
                                AND l.value = needed.value)) = 0;

-- From migrations/0305_purges.sql.
CREATE VIEW purged_backups AS
  SELECT q.repository_id, c.id AS chain_id, c.superseded_at
    FROM prune_requests q
   CROSS JOIN backup_chains c
   WHERE c.repository_id = q.repository_id AND c.base_changes < q.delete_backups_below
     AND c.superseded_at + 0 IS NOT NULL
     AND EXISTS (SELECT 1 FROM backup_chains n
                  WHERE n.repository_id = q.repository_id AND n.id > c.id
                    AND n.base_changes >= q.delete_backups_below AND n.verified_at + 0 > 0);

-- From migrations/0340_facts/postgres.sql.
-- The pushes since the last count are added here, so that no push pays for counting. A version
-- whose commands the log lacks makes the number unknown.
CREATE VIEW ref_counts AS
  SELECT p.id AS repository_id, p.name AS repository, p.owner,
         p.counted_refs
         + (SELECT CASE WHEN count(DISTINCT u.base_version) = p.version - p.counted_version
                        THEN count(c.value ->> 'new') - count(c.value ->> 'old')
                   END
              FROM pushes u, jsonb_array_elements(u.commands) c
             WHERE u.repository_id = p.id AND u.state = 'committed'
               AND u.base_version >= p.counted_version) AS refs
    FROM repositories p
   WHERE p.removed_at IS NULL;

-- From migrations/0340_facts/sqlite.sql.
-- The pushes since the last count are added here, so that no push pays for counting. A version
-- whose commands the log lacks makes the number unknown.
CREATE VIEW ref_counts AS
  SELECT p.id AS repository_id, p.name AS repository, p.owner,
         p.counted_refs
         + (SELECT CASE WHEN count(DISTINCT u.base_version) = p.version - p.counted_version
                        THEN count(c.value ->> 'new') - count(c.value ->> 'old')
                   END
              FROM pushes u, json_each(u.commands) c
             WHERE u.repository_id = p.id AND u.state = 'committed'
               AND u.base_version >= p.counted_version) AS refs
    FROM repositories p
   WHERE p.removed_at IS NULL;

-- From migrations/0100_baseline/views.sql.
CREATE VIEW repair_backlog AS
  SELECT *
    FROM open_findings
   WHERE repair IS NOT NULL;

-- From migrations/0100_baseline/views.sql.
CREATE VIEW repair_history AS
  SELECT h.id AS attempt_id, h.finding_id, h.goal, h.repair, h.step, h.number, h.outcome, h.subject, h.repository_id,
         COALESCE(p.removed_name, p.name) AS repository,
         CASE WHEN h.subject LIKE 'owner:%' THEN substr(h.subject, 7) ELSE p.owner END AS owner,
         s.name AS source, d.name AS destination, h.worker, h.bytes, h.queued_at, h.started_at,
         h.finished_at, h.finished_at - h.started_at AS duration_ms, h.message
    FROM attempt_history h
    LEFT JOIN repositories p ON p.id = h.repository_id
    LEFT JOIN fileservers s ON s.id = h.source_id
    LEFT JOIN fileservers d ON d.id = h.destination_id;

-- From migrations/0200_evidence.sql.
CREATE VIEW replica_details AS
  SELECT r.repository_id, r.fileserver_id, p.name AS repository, p.owner, r.state, r.in_sync,
         r.bytes, r.packs, r.loose, r.unpacked_bytes, r.old_packs, r.indexed,
         r.verified_at, r.scrubbed_at,
         r.fileserver_id NOT IN (SELECT id FROM fileservers WHERE health <> 'online') AS online,
         COALESCE(r.verified_at, r.repository_id) AS last_verified,
         COALESCE(r.scrubbed_at, r.state_since - r.repository_id % 3600000) AS last_scrubbed,
         (SELECT i.found FROM inventory_drift i
           WHERE i.repository_id = r.repository_id AND i.fileserver_id = r.fileserver_id
             AND i.found <> 'untracked') AS drift,
         r.repacked_at, COALESCE(r.repacked_at, r.state_since) AS last_repacked,
         p.created_at, p.last_pushed_at, p.last_read_at, p.last_used_at,
         p.parent_id, r.base_id, r.shared_bytes,
         r.version, r.checksum IS NOT NULL AS has_checksum, r.state_since, r.out_of_sync_since,
         (SELECT min(a.goal) FROM attempts a WHERE a.repository_id = r.repository_id) AS attempt_goal,
         (SELECT count(*) FROM attempts a
           WHERE a.repository_id = r.repository_id
             AND a.step IN (SELECT name FROM steps WHERE drops_replica AND NOT adds_replica)) > 0 AS attempt_removes
    FROM replicas r
    LEFT JOIN repositories p ON p.id = r.repository_id AND p.removed_at IS NULL;

-- From migrations/0100_baseline/views.sql.
-- Replica counts of each repository.
-- stale_since is the time since which the repository has depended on an out-of-sync replica. A
-- replica is ignored once enough better ones exist to meet the replication factor.
-- may_be_uneven spares most repositories a look at their zones. uneven_from also counts replicas that
-- are not countable, so it is conclusive only if there are none to spare.
-- availability is what the CLI, the web UI and the metrics show. A replica that is ahead of the
-- database blocks pushes, and so does a push that recovery cannot decide.
CREATE VIEW repository_redundancy AS
  SELECT p.id AS repository_id, p.name AS repository, p.owner, p.bytes, p.created_at,
         p.checksum IS NOT NULL AS initialized, p.replication_factor,
         (SELECT count(*) FROM replicas r
           WHERE r.repository_id = p.id AND r.state IN ('live', 'leaving')) AS complete_count,
         (SELECT count(*) FROM replicas r
           WHERE r.repository_id = p.id AND r.state IN ('live', 'leaving') AND r.in_sync
             AND r.fileserver_id NOT IN (SELECT id FROM fileservers
                                          WHERE empty_since IS NOT NULL
                                             OR (lost_at IS NOT NULL AND health = 'offline'))) AS intact_count,
         (SELECT count(*) FROM healthy_replicas r WHERE r.repository_id = p.id) AS healthy_count,
         (SELECT count(*) FROM countable_replicas r
           WHERE r.repository_id = p.id) AS countable_count,
         (SELECT count(*) FROM countable_replicas r
           WHERE r.repository_id = p.id AND r.in_sync) AS in_sync_count,
         (SELECT count(DISTINCT r.rack_id) FROM countable_replicas r
           WHERE r.repository_id = p.id) AS countable_racks,
         (SELECT min(r.out_of_sync_since) FROM countable_replicas r
           WHERE r.repository_id = p.id AND NOT r.in_sync
             AND (SELECT count(*) FROM countable_replicas o
                   WHERE o.repository_id = p.id
                     AND (o.in_sync OR o.out_of_sync_since IS NULL
                          OR o.out_of_sync_since > r.out_of_sync_since))
                 < p.replication_factor) AS stale_since,
         p.uneven_from IS NOT NULL
           AND (p.miscounted
                OR p.uneven_from <= (SELECT count(DISTINCT COALESCE(zone, '')) FROM racks)) AS may_be_uneven,
         (SELECT CASE WHEN count(*) = 0 THEN 'unavailable'
                      WHEN count(*) <= p.voter_count / 2 THEN 'read-only'
                      WHEN EXISTS (SELECT 1
                                     FROM replicas_ahead l
                                     JOIN replicas a
                                       ON a.repository_id = p.id AND a.fileserver_id = l.fileserver_id
                                    WHERE l.repository_id = p.id AND l.version > p.version)
                      THEN 'read-only'
                      WHEN (SELECT u.undecided
                              FROM pushes u
                             WHERE u.repository_id = p.id AND u.state = 'open') IS NOT NULL
                      THEN 'read-only'
                      WHEN count(*) < p.replication_factor THEN 'degraded'
                      WHEN p.replication_factor < (SELECT min_replication_factor FROM fleet_settings)
                      THEN 'degraded'
                      ELSE 'healthy' END
            FROM healthy_replicas r
           WHERE r.repository_id = p.id) AS availability
    FROM repositories p
   WHERE p.removed_at IS NULL;

-- From migrations/0100_baseline/views.sql.
-- Why each repository may not grow, or NULL if it may. Every push reads this, so the subqueries fix
-- the order: a fleet without storage limits never looks at findings.
CREATE VIEW repository_refusals AS
  SELECT p.id AS repository_id,
         (SELECT min((SELECT min(COALESCE(n.reason, n.goal))
                        FROM findings n
                       WHERE n.goal = l.goal
                         AND n.subject IN ('owner:' || p.owner, 'repository:' || CAST(p.id AS TEXT))))
            FROM storage_limits l) AS reason
    FROM repositories p;

-- From migrations/0100_baseline/tables.sql.
-- The number of zones that the repositories of each restriction can use. A fileserver that is newer
-- than the restriction is not allowed yet. The view is here because each engine's file reads it.
CREATE VIEW restriction_zones AS
  SELECT s.id AS restriction_id,
         (SELECT count(DISTINCT COALESCE(k.zone, ''))
            FROM racks k
           WHERE (SELECT f.id FROM fileservers f
                   WHERE f.rack_id = k.id AND f.intent <> 'retire'
                     AND COALESCE((SELECT min(CASE WHEN v.allowed THEN 1 ELSE 0 END) = 1
                                     FROM restriction_verdicts v
                                    WHERE v.restriction_id = s.id AND v.fileserver_id = f.id),
                                  NOT EXISTS (SELECT 1 FROM restriction_verdicts v
                                               WHERE v.restriction_id = s.id))
                   LIMIT 1) IS NOT NULL) AS zones
    FROM (SELECT CAST(0 AS BIGINT) AS id UNION ALL SELECT id FROM restrictions) AS s
   WHERE EXISTS (SELECT 1 FROM racks WHERE zone IS NOT NULL);

-- From migrations/0320_lfs_copies.sql.
-- The zones in which one more replica would leave a repository with better diversity after the trim.
-- improves is 'zones' or 'racks'. A repository with a forbidden replica has no row, because the
-- rule's move comes first.
-- The trim takes from the most crowded zone, so the replicas that stay fill the zones level by level.
-- A new replica evens the zones if the replicas up to its own level fall short of the factor. It adds
-- a rack if the same holds below its level, counted in racks, and it can displace a replica that
-- shares a rack from a zone that reaches its level.
-- Forbidden replicas are counted, because PostgreSQL may answer NOT EXISTS by hashing all replicas.
CREATE VIEW spread_options AS
  SELECT p.id AS repository_id, a.improves, NULLIF(z.zone, '') AS zone,
         (SELECT min(CASE COALESCE((SELECT r.state FROM replicas r
                                     WHERE r.repository_id = p.id AND r.fileserver_id = f.id), 'none')
                       WHEN 'creating' THEN 0
                       WHEN 'none' THEN CASE WHEN f.disk_free <= p.bytes THEN NULL
                                             WHEN f.percent_full > 100 * (f.disk_used + p.bytes) / f.capacity
                                             THEN CAST(f.inodes_used AS DOUBLE PRECISION) / f.inodes_total
                                             ELSE CAST(f.disk_used + p.bytes AS DOUBLE PRECISION) / f.capacity END
                     END)
            FROM fileservers f
           WHERE f.accepts_replicas
             AND f.rack_id IN (SELECT k.id FROM racks k WHERE COALESCE(k.zone, '') = z.zone)
             AND (a.improves = 'zones'
                  OR f.rack_id NOT IN (SELECT c.rack_id FROM countable_replicas c WHERE c.repository_id = p.id))
             AND (p.restriction_id = 0
                  OR COALESCE((SELECT min(CASE WHEN v.allowed THEN 1 ELSE 0 END) = 1
                                 FROM restriction_verdicts v
                                WHERE v.restriction_id = p.restriction_id AND v.fileserver_id = f.id),
                              NOT EXISTS (SELECT 1 FROM restriction_verdicts v
                                           WHERE v.restriction_id = p.restriction_id)))) AS utilization
    FROM (SELECT o.id, o.restriction_id, o.replication_factor,
                 o.bytes + COALESCE((SELECT l.bytes FROM lfs_sizes l WHERE l.repository_id = o.id), 0) AS bytes
            FROM repositories o) AS p
   CROSS JOIN (SELECT 'zones' AS improves UNION ALL SELECT 'racks') AS a
   CROSS JOIN (SELECT DISTINCT COALESCE(zone, '') AS zone FROM racks
                WHERE id IN (SELECT rack_id FROM fileservers WHERE accepts_replicas)) AS z
   WHERE (p.restriction_id = 0
          OR (SELECT count(*) FROM countable_replicas c
               CROSS JOIN restriction_verdicts v
               WHERE c.repository_id = p.id AND v.restriction_id = p.restriction_id
                 AND v.fileserver_id = c.fileserver_id AND NOT v.allowed) = 0)
     AND (SELECT sum(CASE WHEN t.replicas < l.level THEN t.replicas ELSE l.level END) < p.replication_factor
                 AND (a.improves = 'zones'
                      OR count(*) FILTER (WHERE t.replicas > t.racks AND t.replicas > l.level) > 0)
            FROM (SELECT count(*) AS replicas, count(DISTINCT c.rack_id) AS racks
                    FROM countable_replicas c
                   WHERE c.repository_id = p.id
                   GROUP BY c.zone) AS t
           CROSS JOIN (SELECT CASE a.improves WHEN 'zones' THEN count(*) + 1
                                              ELSE count(DISTINCT c.rack_id) END AS level
                         FROM countable_replicas c
                        WHERE c.repository_id = p.id AND COALESCE(c.zone, '') = z.zone) AS l);

-- From migrations/0100_baseline/views.sql.
-- Defines a stall for both the health code BACKLOG_STALLED and the goal repairs-progress: for ten
-- minutes, a goal has had ready findings and no attempt of its repair has succeeded or failed.
-- min() stops at the first such attempt, and only without one are the goal's findings read.
-- PostgreSQL would compute goal_status.ready_since for every goal, because that view reads the clock.
CREATE VIEW stalled_repairs AS
  SELECT b.goal, b.repair, b.ready_since
    FROM (SELECT g.goal,
                 (SELECT min(n.next_at + 0)
                    FROM findings n
                   WHERE n.goal = g.goal AND n.state || '' = 'ready') AS ready_since,
                 (SELECT COALESCE(n.repair, n.notified_by)
                    FROM findings n
                   WHERE n.goal = g.goal
                   ORDER BY n.goal, n.subject
                   LIMIT 1) AS repair
            FROM goal_states g) AS b
   WHERE CASE WHEN b.repair IS NULL THEN FALSE
              WHEN (SELECT min(h.finished_at)
                      FROM attempt_history h
                     WHERE h.repair = b.repair
                       AND h.outcome IN ('succeeded', 'failed')
                       AND h.finished_at > (SELECT now FROM clock) - 600000) IS NOT NULL THEN FALSE
              ELSE b.ready_since <= (SELECT now FROM clock) - 600000 END;

-- From migrations/0100_baseline/views.sql.
-- The goals whose findings refuse growth now. The findings of an earlier version do not, because
-- nobody has confirmed them as refusals of this one.
CREATE VIEW storage_limits AS
  SELECT g.goal
    FROM goal_states g
   WHERE g.limits_storage
     AND g.completed_digest = g.digest
     AND NOT EXISTS (SELECT 1
                       FROM circuit_breakers b
                      WHERE b.name = 'goal:' || g.goal AND b.tripped)
     AND NOT EXISTS (SELECT 1
                       FROM exceptions e
                      WHERE e.kind = 'pause' AND e.target = g.goal
                        AND (e.until IS NULL OR e.until > (SELECT now FROM clock)));

-- From migrations/0100_baseline/views.sql.
-- Single-fault candidates have no surplus replica.
-- A replica that a strict rule forbids can stand in only for an allowed one that must go anyway. So it
-- stays until the allowed replicas meet the factor, and no allowed replica is trimmed in its place.
CREATE VIEW surplus_replicas AS
  SELECT r.repository_id, r.fileserver_id, r.state, r.bytes, f.intent,
         p.replication_factor, p.replica_count,
         f.percent_full AS percent_used,
         (SELECT count(*) FROM countable_replicas o
           WHERE o.repository_id = p.id AND o.rack_id = f.rack_id) > 1 AS shares_rack,
         (SELECT max(CASE WHEN o.state_since > g.health_since THEN o.state_since
                          ELSE g.health_since END)
            FROM replicas o
            JOIN fileservers g ON g.id = o.fileserver_id
           WHERE o.repository_id = p.id AND o.state = 'live' AND o.in_sync
             AND g.counts_for_replication AND g.health = 'online'
          HAVING count(*) = p.replica_count) AS stable_since,
         (SELECT count(*) FROM restriction_verdicts v
           WHERE v.restriction_id = p.restriction_id AND v.fileserver_id = f.id AND NOT v.allowed) > 0 AS forbidden,
         (SELECT count(*) FROM countable_replicas o
           WHERE o.repository_id = p.id
             AND COALESCE(o.zone, '') = (SELECT COALESCE(k.zone, '') FROM racks k
                                          WHERE k.id = f.rack_id)) AS zone_replicas
    FROM candidates s
   CROSS JOIN repositories p
   CROSS JOIN replicas r
   CROSS JOIN fileservers f
   WHERE NOT s.single_fault AND p.id = s.repository_id AND r.repository_id = p.id
     AND f.id = r.fileserver_id AND p.removed_at IS NULL AND f.health = 'online'
     AND p.miscounted AND p.replica_count > p.replication_factor AND r.state IN ('live', 'leaving')
     AND (SELECT count(*) FROM countable_replicas o
           WHERE o.repository_id = p.id AND o.fileserver_id <> r.fileserver_id AND o.in_sync
             AND o.fileserver_id NOT IN (SELECT id FROM fileservers WHERE health <> 'online')
             AND (p.restriction_id = 0
                  OR (SELECT count(*) FROM restriction_verdicts v
                       WHERE v.restriction_id = p.restriction_id AND v.strict AND NOT v.allowed
                         AND v.fileserver_id = CASE WHEN r.state = 'live' AND f.counts_for_replication
                                                    THEN o.fileserver_id ELSE f.id END) = 0
                  OR (SELECT count(*) FROM restriction_verdicts v
                       WHERE v.restriction_id = p.restriction_id AND v.strict AND NOT v.allowed
                         AND v.fileserver_id = o.fileserver_id) = 0))
         >= p.replication_factor
  UNION ALL
  SELECT r.repository_id, r.fileserver_id, r.state, r.bytes, f.intent,
         p.replication_factor, p.replica_count,
         f.percent_full, FALSE, NULL, FALSE, 0
    FROM replicas r
   CROSS JOIN repositories p
   CROSS JOIN fileservers f
   WHERE r.state <> 'live' AND r.state = 'removing' AND p.id = r.repository_id
     AND f.id = r.fileserver_id AND p.removed_at IS NULL AND f.health = 'online';

-- From migrations/0100_baseline/postgres.sql.
-- Repositories that could be spread more evenly over the zones that they can use. In a fleet of two
-- zones the index lists every repository, so only a range of it may be read. OFFSET keeps the
-- subquery from becoming a join, and the lower bound makes the planner expect few rows.
CREATE VIEW uneven_repositories AS
  SELECT p.id AS repository_id
    FROM (SELECT * FROM restriction_zones OFFSET 0) z
   CROSS JOIN LATERAL (SELECT id FROM repositories
                        WHERE restriction_id = z.restriction_id AND uneven_from BETWEEN 2 AND z.zones
                       OFFSET 0) p;

-- From migrations/0100_baseline/sqlite.sql.
-- Repositories that could be spread more evenly over the zones that they can use. In a fleet of two
-- zones the index lists every repository, so only a range of it may be read.
CREATE VIEW uneven_repositories AS
  SELECT p.id AS repository_id
    FROM restriction_zones z
   CROSS JOIN repositories p
   WHERE p.restriction_id = z.restriction_id AND p.uneven_from <= z.zones;

-- From migrations/0100_baseline/views.sql.
-- What repositories.uneven_from should be. Zones whose replica counts differ by two can be evened
-- out among themselves. Otherwise, two replicas in one zone can be parted only with a further zone.
CREATE VIEW zone_evenness AS
  SELECT p.id AS repository_id,
         CASE WHEN EXISTS (SELECT 1 FROM racks WHERE zone IS NOT NULL)
              THEN (SELECT CASE WHEN max(z.replicas) - min(z.replicas) >= 2 THEN count(*)
                                WHEN max(z.replicas) >= 2 THEN count(*) + 1 END
                      FROM (SELECT count(*) AS replicas FROM replicas r
                             WHERE r.repository_id = p.id
                             GROUP BY (SELECT (SELECT k.zone FROM racks k WHERE k.id = f.rack_id)
                                         FROM fileservers f WHERE f.id = r.fileserver_id)) AS z)
         END AS uneven_from
    FROM repositories p;
