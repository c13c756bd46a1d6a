-- summary:  Every repository has at least one healthy replica.
-- repair:   restore
-- triggers: fileserver-changed, replica-stale, repository-changed, repair-finished, requested
-- severity: high
--
-- The repair accepts only the authoritative refs, unless an admin has chosen a backup point. A
-- replica on an unreachable fileserver is intact until that fileserver is declared lost.
SELECT repository_id, 950 AS priority, bytes, replication_factor, complete_count AS replicas,
       'no healthy replica (replication factor ' || replication_factor || ')' AS reason
  FROM candidate_redundancy
 WHERE intact_count = 0 AND initialized
   AND repository_id NOT IN (SELECT repository_id FROM adoptions WHERE backup_point IS NOT NULL)
UNION ALL
SELECT a.repository_id, 950, p.bytes, p.replication_factor, p.replica_count,
       'an admin requested a restore of backup point ' || a.backup_point
  FROM adoptions a
 CROSS JOIN repositories p
 WHERE p.id = a.repository_id AND a.backup_point IS NOT NULL AND p.removed_at IS NULL;
