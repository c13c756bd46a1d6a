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
SELECT repository_id, fileserver_id, 10 AS priority, path, bytes, since,
       'quarantined: ' || reason AS reason
  FROM leftover_copies c
 WHERE kind = 'quarantined' AND since < :now - :age AND online AND is_oldest AND NOT awaits_scrub
   AND (removed_at < :now - :age
        OR (SELECT count(*)
              FROM healthy_replicas JOIN replica_details r USING (repository_id, fileserver_id)
             WHERE repository_id = c.repository_id AND r.online AND r.verified_at IS NOT NULL) > 0);
