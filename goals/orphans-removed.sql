-- summary:  Unneeded orphaned replicas are deleted after :age.
-- repair:   purge
-- triggers: none
-- breaker:  100
-- param:    age = 7d
--
-- An untracked replica may be the only remaining one, for example after a database rollback. It is
-- returned only if its repository has a tombstone or is fully replicated without it. All others
-- raise UNKNOWN_REPOSITORY for an operator to review. A copy that a strict rule forbids, such as
-- the leftover of an abandoned move, does not wait for :age. Nor does an abandoned fork, which may
-- hold objects that are purged from its source. Any other copy waits for a requested scrub, which
-- its purge would preempt.
SELECT i.repository_id, i.fileserver_id, 10 AS priority, i.since,
       CASE WHEN p.id IS NULL THEN 'orphaned replica of deleted repository ' || t.name
            ELSE 'untracked replica of ' || p.name END AS reason
  FROM inventory_drift i
  JOIN fileservers f ON f.id = i.fileserver_id
  LEFT JOIN repositories p ON p.id = i.repository_id
  LEFT JOIN tombstones t ON t.repository_id = i.repository_id
 WHERE i.found = 'untracked' AND f.health = 'online'
   AND ((i.since < :now - :age AND NOT EXISTS (
     SELECT 1 FROM replica_details s WHERE s.repository_id = p.id AND s.scrubbed_at + 0 = 0
        AND s.in_sync AND s.online AND s.state IN ('live', 'leaving')))
     OR t.fork_source_id IS NOT NULL OR i.fileserver_id IN (
     SELECT x.fileserver_id FROM forbidden_placements x WHERE x.repository_id = p.id AND x.strict))
   AND ((p.id IS NULL AND t.repository_id IS NOT NULL)
        OR (p.removed_at IS NULL AND p.replication_factor <= (
          SELECT count(*) FROM replicas o JOIN fileservers g ON g.id = o.fileserver_id
           WHERE o.repository_id = p.id AND o.state = 'live' AND o.in_sync
             AND o.verified_at IS NOT NULL AND g.counts_for_replication AND g.health = 'online')));
