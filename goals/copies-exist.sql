-- goal:       copies-exist
-- summary:    Every repository has at least one healthy replica.
-- subject:    repository
-- timeout:    60s
-- severity:   high
-- population: repositories
-- scope:      candidates
--
-- Without a healthy replica there is no source to copy from. An operator must restore a backup or
-- adopt a remaining replica, so this goal has no repair and reports immediately.
--
-- A healthy replica on an unreachable fileserver is not considered lost. A replica is lost if its
-- fileserver reports a different storage root. A repository without an authoritative checksum is
-- still being created.
--
-- Single-fault candidates are skipped because they have at least two healthy replicas. CROSS JOIN
-- forces SQLite to start from the candidates.
SELECT p.id AS repository_id, 950 AS priority,
       'no healthy replica (replication factor ' || CAST(p.replication_factor AS TEXT) || ')' AS reason,
       p.bytes, p.replication_factor, count(r.fileserver_id) AS replicas
  FROM candidates s CROSS JOIN repositories p
  LEFT JOIN replicas r ON r.repository_id = p.id
 WHERE p.removed_at IS NULL AND p.checksum IS NOT NULL AND p.id = s.repository_id AND NOT s.single_fault
 GROUP BY p.id, p.replication_factor, p.bytes
HAVING COALESCE(sum(CASE WHEN r.state IN ('live', 'leaving') AND r.in_sync
                          AND r.fileserver_id NOT IN (SELECT id FROM fileservers WHERE empty_since IS NOT NULL)
                         THEN 1 ELSE 0 END), 0) = 0;
