-- goal:       last-copies-safe
-- summary:    No repository with a replication factor above one is down to a single healthy replica.
-- subject:    repository
-- repair:     re-replicate
-- class:      last-copies
-- timeout:    60s
-- severity:   high
-- population: repositories
-- scope:      candidates
-- param:      settling = 5m
--
-- One more failure would lose the repository, so this goal ignores the grace period and has its own
-- priority class. A replica is healthy if it is live or leaving, is in sync, and its fileserver is
-- not offline and still has the same storage root. A `suspect` fileserver has missed one heartbeat
-- and still counts. It is probed every second and becomes online or offline within three.
--
-- A new repository has a single replica while the others are being created. If it is younger than
-- :settling and has never had a second replica, replicas-suffice handles it.
--
-- Repositories without any healthy replica are skipped because there is no source to copy from.
--
-- Single-fault candidates are skipped because they have at least two healthy replicas. CROSS JOIN
-- forces SQLite to start from the candidates.
SELECT p.id AS repository_id, 900 AS priority,
       'one healthy replica (replication factor ' || CAST(p.replication_factor AS TEXT) || ')' AS reason,
       p.bytes, p.replication_factor, count(*) AS replicas
  FROM candidates s CROSS JOIN repositories p CROSS JOIN replicas r
  JOIN fileservers f ON f.id = r.fileserver_id
 WHERE NOT s.single_fault AND p.id = s.repository_id AND r.repository_id = p.id
   AND p.removed_at IS NULL AND p.replication_factor > 1
 GROUP BY p.id, p.replication_factor, p.bytes, p.created_at
HAVING sum(CASE WHEN r.state IN ('live', 'leaving') AND r.in_sync AND f.health <> 'offline' AND f.empty_since IS NULL
                THEN 1 ELSE 0 END) = 1
   AND (p.created_at <= :now - :settling OR sum(CASE WHEN r.state IN ('live', 'leaving') THEN 1 ELSE 0 END) > 1);
