-- goal:       replicas-not-excess
-- summary:    No repository exceeds its replication factor for longer than :patience.
-- subject:    replica
-- repair:     trim
-- timeout:    60s
-- population: replicas
-- scope:      candidates
-- param:      patience = 1h
--
-- A surplus replica appears when a fileserver returns after its replicas were replaced, or when
-- racks-differ adds a replica. It is harmless, so the goal is conservative. All replicas must be
-- live, in sync and on fileservers that have been online for :patience, and no other change to the
-- repository may be in progress.
--
-- The goal selects a replica that shares a rack, then the one on the fullest fileserver, then the
-- one with the highest fileserver ID. Utilization is compared in steps of 10% so that the choice is
-- stable between evaluations.
--
-- Single-fault candidates are skipped because they have no surplus replica. `miscounted` is
-- logically redundant, but PostgreSQL has statistics for it. Without it, PostgreSQL estimates that
-- a third of all repositories match and scans all replicas. CROSS JOIN forces SQLite to start from
-- the candidates.
SELECT r.repository_id, r.fileserver_id, 40 AS priority,
       CAST(p.replica_count AS TEXT) || ' replicas (replication factor ' || CAST(p.replication_factor AS TEXT) || ')' AS reason,
       r.bytes, p.replication_factor, p.replica_count AS replicas
  FROM candidates s CROSS JOIN repositories p CROSS JOIN replicas r
 WHERE NOT s.single_fault AND p.id = s.repository_id AND r.repository_id = p.id
   AND p.removed_at IS NULL AND p.miscounted AND p.replica_count > p.replication_factor
   AND NOT EXISTS (SELECT 1 FROM replicas o JOIN fileservers g ON g.id = o.fileserver_id
                    WHERE o.repository_id = p.id
                      AND (o.state <> 'live' OR NOT o.in_sync OR o.state_since > :now - :patience
                           OR NOT g.counts_for_replication OR g.health <> 'online' OR g.health_since > :now - :patience))
   AND r.fileserver_id =
       (SELECT w.fileserver_id
          FROM replicas w JOIN fileservers h ON h.id = w.fileserver_id
         WHERE w.repository_id = p.id
         ORDER BY CASE WHEN EXISTS (SELECT 1 FROM replicas n JOIN fileservers m ON m.id = n.fileserver_id
                                     WHERE n.repository_id = w.repository_id AND n.fileserver_id <> w.fileserver_id
                                       AND m.rack_id = h.rack_id) THEN 0 ELSE 1 END,
                  CASE WHEN h.capacity > 0 THEN h.disk_used * 10 / h.capacity ELSE 0 END DESC,
                  w.fileserver_id DESC
         LIMIT 1);
