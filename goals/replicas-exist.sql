-- summary:  Every repository has at least one healthy replica.
-- triggers: fileserver-changed, replica-stale, repository-changed, repair-finished
-- severity: high
--
-- Without a source to copy from, an operator must restore a backup or adopt a remaining replica, so
-- this goal has no repair. A replica on an unreachable fileserver is still intact.
SELECT repository_id, 950 AS priority, bytes, replication_factor, complete_count AS replicas,
       'no healthy replica (replication factor ' || replication_factor || ')' AS reason
  FROM candidate_redundancy
 WHERE intact_count = 0 AND initialized;
