-- summary:  No in-sync replica is missing from its disk or was changed outside trued.
-- repair:   verify
-- triggers: inventory-drift, fileserver-changed, repair-finished
-- breaker:  none
--
-- Verification records the state on disk, and replicas-match then repairs the replica.
SELECT repository_id, fileserver_id, since, found || ' on disk' AS reason,
       CASE found WHEN 'missing' THEN 650 ELSE 600 END AS priority
  FROM inventory_drift i
 WHERE found IN ('missing', 'changed')
   AND (SELECT in_sync AND state IN ('live', 'leaving') AND online FROM replica_details r
         WHERE r.repository_id = i.repository_id AND r.fileserver_id = i.fileserver_id);
