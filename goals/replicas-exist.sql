-- goal:       replicas-exist
-- summary:    Every repository has at least one healthy replica.
-- subject:    repository
-- triggers:   fileserver-changed, replica-stale, repository-changed, repair-finished
-- timeout:    60s
-- severity:   high
-- population: repositories
-- scope:      candidates
-- reason:     no healthy replica (replication factor {replication_factor})
--
-- Without a source to copy from, an operator must restore a backup or adopt a remaining replica, so
-- this goal has no repair. A replica on an unreachable fileserver is still intact.
SELECT repository_id, 950 AS priority, bytes, replication_factor, complete_count AS replicas
  FROM repository_redundancy
 WHERE intact_count = 0 AND initialized;
