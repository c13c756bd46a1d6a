-- goal:       quarantine-purged
-- summary:    Quarantined replicas are deleted after :age.
-- subject:    replica
-- repair:     purge
-- timeout:    30s
-- population: replicas
-- breaker:    none
-- param:      age = 7d
--
-- The delay gives operators time to recover a replica that was removed by mistake. A quarantined
-- replica is kept for as long as its repository has no healthy replica. If such a repository is
-- removed, by mistake or to free its name, the replica is kept for another :age.
--
-- Only the oldest entry for each replica is returned. Paths consist of the repository ID and a
-- timestamp, so the oldest sorts first. This goal has no circuit breaker because it never deletes a
-- live replica, and a large batch is the expected result of an earlier evacuation.
SELECT q.repository_id, q.fileserver_id, 10 AS priority, 'quarantined: ' || q.reason AS reason, q.path, q.bytes, q.since
  FROM quarantine q
  JOIN fileservers f ON f.id = q.fileserver_id
 WHERE q.since < :now - :age AND f.health = 'online'
   AND q.path = (SELECT min(o.path) FROM quarantine o
                  WHERE o.repository_id = q.repository_id AND o.fileserver_id = q.fileserver_id)
   AND (EXISTS (SELECT 1 FROM tombstones t WHERE t.repository_id = q.repository_id AND t.removed_at < :now - :age)
        OR EXISTS (SELECT 1 FROM repositories p WHERE p.id = q.repository_id AND p.removed_at < :now - :age)
        OR EXISTS (SELECT 1 FROM replicas r JOIN fileservers g ON g.id = r.fileserver_id
                    WHERE r.repository_id = q.repository_id AND r.state IN ('live', 'leaving') AND r.in_sync
                      AND r.verified_at IS NOT NULL AND g.health = 'online' AND g.empty_since IS NULL));
