-- summary:  No replicated repository is down to a single healthy replica.
-- repair:   re-replicate
-- triggers: fileserver-changed, replica-stale, replication-changed, repair-finished
-- class:    last-replicas
-- severity: high
-- param:    min_age = 5m
--
-- One more failure would lose the repository, so this goal ignores the fileserver grace period and
-- has its own priority class. A new repository may have a single replica for :min_age while the
-- others are being created.
SELECT repository_id, 900 AS priority, bytes, replication_factor, complete_count AS replicas,
       'one healthy replica (replication factor ' || replication_factor || ')' AS reason
  FROM candidate_redundancy
 WHERE healthy_count = 1 AND replication_factor > 1
   AND (complete_count > 1 OR created_at <= :now - :min_age);
