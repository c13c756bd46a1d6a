-- summary:  Quarantined replicas are deleted after :age.
-- repair:   purge
-- triggers: none
-- breaker:  none
-- severity: routine
-- param:    age = 7d
--
-- The delay gives operators time to recover a replica that was removed by mistake. A quarantined
-- replica is kept for as long as its repository has no healthy replica, and for another :age after
-- such a repository is removed. Only the oldest entry for each replica is returned. A purge would
-- preempt the scrub that it has requested, so it waits for that.
SELECT q.repository_id, q.fileserver_id, 10 AS priority, q.path, q.bytes, q.since,
       'quarantined: ' || q.reason AS reason
  FROM quarantine q
  JOIN fileservers f ON f.id = q.fileserver_id
 WHERE q.since < :now - :age AND f.health = 'online'
   AND q.path = (SELECT min(o.path) FROM quarantine o
                  WHERE o.repository_id = q.repository_id AND o.fileserver_id = q.fileserver_id)
   AND (EXISTS (SELECT 1 FROM tombstones t
                 WHERE t.repository_id = q.repository_id AND t.removed_at < :now - :age)
        OR EXISTS (SELECT 1 FROM repositories p
                    WHERE p.id = q.repository_id AND p.removed_at < :now - :age)
        OR EXISTS (SELECT 1 FROM replicas r JOIN fileservers g ON g.id = r.fileserver_id
                    WHERE r.repository_id = q.repository_id AND r.state IN ('live', 'leaving')
                      AND r.in_sync AND r.verified_at IS NOT NULL
                      AND g.health = 'online' AND g.empty_since IS NULL))
   AND NOT EXISTS (SELECT 1 FROM replica_details s
                    WHERE s.repository_id = q.repository_id AND s.scrubbed_at + 0 = 0
                      AND s.in_sync AND s.online AND s.state IN ('live', 'leaving'));
