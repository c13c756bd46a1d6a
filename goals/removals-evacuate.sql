-- summary:  Evacuating fileservers store no replicas of removed repositories.
-- repair:   move-removed
-- triggers: fileserver-changed, repository-changed, repair-finished
-- breaker:  none
-- severity: routine
--
-- These replicas are kept for `trued repo undelete`. A replica that has been copied is out of sync,
-- which counts as `progress`. If its fileserver is lost, the controller then deletes its row.
SELECT r.repository_id, r.fileserver_id, 140 AS priority, r.bytes,
       CASE WHEN r.in_sync THEN 0 ELSE 1 END AS progress,
       COALESCE(p.removed_name, p.name) || ' was removed but can be undeleted' AS reason
  FROM fileserver_status f
 CROSS JOIN replica_details r
 CROSS JOIN repositories p
 WHERE f.intent = 'evacuate' AND r.fileserver_id = f.fileserver_id AND p.id = r.repository_id
   AND r.state IN ('leaving', 'removing') AND p.removed_at IS NOT NULL
   AND (r.in_sync OR f.health = 'online');
