-- summary:  The replicas of a removed repository are deleted after :retention.
-- repair:   purge
-- triggers: none
-- breaker:  none
-- severity: routine
-- param:    retention = 7d
--
-- `trued repo remove` deletes no data, and `trued repo undelete` restores the repository until the
-- retention period ends. This goal has no circuit breaker because each removal was explicit.
SELECT r.repository_id, r.fileserver_id, 20 AS priority, r.bytes, p.removed_at,
       COALESCE(p.removed_name, p.name) || ' was removed' AS reason
  FROM repositories p
  JOIN replica_details r ON r.repository_id = p.id
 WHERE p.id IN (SELECT id FROM repositories WHERE removed_at < :now - :retention)
   AND r.state = 'removing' AND r.online;
