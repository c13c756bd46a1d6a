-- goal:       racks-differ
-- summary:    The replicas of each repository are in different racks wherever free space allows.
-- subject:    repository
-- repair:     re-replicate
-- timeout:    60s
-- population: repositories
-- scope:      candidates
-- param:      patience = 1h
-- param:      fill = 90%
--
-- The repair adds a replica in another rack, and replicas-not-excess later removes the surplus one.
-- Under-replicated repositories are left to replicas-suffice, which also prefers a new rack, so the
-- two goals never return the same repository.
--
-- A rack is eligible if it has a serving, online fileserver with a non-zero weight that does not
-- store the repository and has space for it below :fill. Keep :fill equal to
-- `fleet.max_utilization`. If no rack is eligible, the repository is not returned.
--
-- A replica that is being created does not make its fileserver or rack ineligible. Otherwise the
-- finding would close, and cancel its own repair, as soon as the repair started.
--
-- Single-fault candidates are skipped because their replicas are already in different racks. CROSS
-- JOIN forces SQLite to start from the candidates.
SELECT p.id AS repository_id, 200 AS priority,
       'in ' || CAST(count(DISTINCT c.rack_id) AS TEXT) || CASE count(DISTINCT c.rack_id) WHEN 1 THEN ' rack' ELSE ' racks' END
         || ' (replication factor ' || CAST(p.replication_factor AS TEXT) || ')' AS reason,
       p.bytes, p.replication_factor, count(DISTINCT c.rack_id) AS racks
  FROM candidates s CROSS JOIN repositories p CROSS JOIN countable_replicas c
 WHERE NOT s.single_fault AND p.id = s.repository_id AND c.repository_id = p.id AND p.removed_at IS NULL
 GROUP BY p.id, p.replication_factor, p.bytes
HAVING count(DISTINCT c.rack_id) < p.replication_factor
   AND sum(CASE WHEN c.in_sync OR c.out_of_sync_since IS NULL OR c.out_of_sync_since > :now - :patience
                THEN 1 ELSE 0 END) >= p.replication_factor
   AND EXISTS (SELECT 1 FROM fileservers g
                WHERE g.intent = 'serve' AND g.health = 'online' AND g.counts_for_replication AND g.weight > 0
                  AND ((g.disk_free > p.bytes AND g.disk_used + p.bytes <= g.capacity * :fill)
                       OR EXISTS (SELECT 1 FROM replicas o
                                   WHERE o.repository_id = p.id AND o.fileserver_id = g.id AND o.state = 'creating'))
                  AND NOT EXISTS (SELECT 1 FROM replicas o JOIN fileservers h ON h.id = o.fileserver_id
                                   WHERE o.repository_id = p.id AND o.state <> 'creating'
                                     AND (o.fileserver_id = g.id
                                          OR (h.rack_id = g.rack_id AND h.counts_for_replication AND o.state = 'live'))));
