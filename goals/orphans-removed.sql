-- summary:  Unneeded orphaned replicas are deleted after :age.
-- repair:   purge
-- triggers: none
-- breaker:  100
-- param:    age = 7d
--
-- An untracked replica may be the only remaining one, for example after a database rollback. It is
-- returned only if its repository was purged or is fully replicated without it. All others
-- raise UNKNOWN_REPOSITORY for an operator to review. A copy that a strict rule forbids, such as
-- the leftover of an abandoned move, does not wait for :age. Nor does an abandoned fork, which may
-- hold objects that are purged from its source. Any other copy waits for a requested scrub, which
-- its purge would preempt.
SELECT repository_id, fileserver_id, 10 AS priority, since,
       CASE WHEN purged THEN 'orphaned replica of deleted repository '
            ELSE 'untracked replica of ' END || repository AS reason
  FROM leftover_copies c
 WHERE kind = 'untracked' AND online
   AND ((since < :now - :age AND NOT awaits_scrub) OR abandoned_fork OR forbidden)
   AND (purged
        OR (SELECT p.replication_factor FROM repositories p
             WHERE p.id = c.repository_id AND p.removed_at IS NULL)
           <= (SELECT count(*)
                 FROM countable_replicas JOIN replica_details r USING (repository_id, fileserver_id)
                WHERE repository_id = c.repository_id
                  AND r.in_sync AND r.online AND r.verified_at IS NOT NULL));
