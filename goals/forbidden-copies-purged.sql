-- summary:  No quarantined replica stays on a fileserver that a strict placement rule forbids.
-- repair:   purge
-- triggers: replica-quarantined, replica-added, fileserver-changed, repair-finished
-- breaker:  none
-- severity: routine
--
-- The copy is kept until the allowed replicas meet the replication factor, also if the repository
-- was removed. Only the oldest entry for each replica is returned.
SELECT q.repository_id, q.fileserver_id, 140 AS priority, q.path, q.bytes, q.since, q.rule,
       'quarantined on a fileserver that ' || q.rule || ' forbids' AS reason
  FROM forbidden_copies q
 WHERE q.fileserver_id IN (SELECT fileserver_id FROM fileserver_status WHERE health = 'online')
   AND q.allowed_replicas >= q.replication_factor
   AND (SELECT is_oldest FROM leftover_copies c
         WHERE c.repository_id = q.repository_id AND c.fileserver_id = q.fileserver_id
           AND c.path = q.path);
