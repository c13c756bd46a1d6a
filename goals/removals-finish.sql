-- goal:       removals-finish
-- summary:    The replicas of a removed repository are deleted after the retention period.
-- subject:    replica
-- repair:     purge
-- timeout:    60s
-- population: replicas
-- breaker:    none
-- param:      retention = 7d
--
-- `trued repo remove` marks the replicas but deletes no data, and `trued repo undelete` restores
-- them until the retention period ends. Deleting the last replica leaves a tombstone.
--
-- CROSS JOIN forces SQLite to start from the few removed repositories.
--
-- This goal has no circuit breaker because each repository was removed explicitly, and the repair
-- refuses to purge a repository that is not marked as removed.
SELECT r.repository_id, r.fileserver_id, 20 AS priority,
       COALESCE(p.removed_name, p.name) || ' was removed' AS reason, r.bytes, p.removed_at
  FROM repositories p CROSS JOIN replicas r
  JOIN fileservers f ON f.id = r.fileserver_id
 WHERE r.repository_id = p.id AND p.removed_at IS NOT NULL AND p.removed_at < :now - :retention
   AND r.state = 'removing' AND f.health = 'online';
