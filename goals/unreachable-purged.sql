-- summary:  Unreachable objects are deleted from every fileserver after an operator's request.
-- repair:   purge-unreachable
-- triggers: requested, fileserver-changed, replica-added, repair-finished
-- breaker:  none
--
-- An out-of-sync replica waits for its resync, because its refs differ from the authoritative ones.
-- Other copies wait until a healthy replica has been pruned, which shows that it is complete. An
-- orphan also waits until the repository is fully replicated.
SELECT n.repository_id, n.fileserver_id, 120 AS priority, CASE WHEN n.in_sync
       THEN 'may store unreachable objects' ELSE 'may store a leftover copy' END AS reason
  FROM (SELECT q.*, (SELECT r.in_sync AND r.state IN ('live', 'leaving') FROM replicas r
                      WHERE r.repository_id = q.repository_id AND r.fileserver_id = f.id) AS in_sync
          FROM pending_prunes q
          JOIN fileservers f ON f.id = q.fileserver_id
         WHERE f.health = 'online' AND f.empty_since IS NULL) n
 WHERE COALESCE(n.in_sync,
         (SELECT count(*) FROM healthy_replicas h WHERE h.repository_id = n.repository_id
             AND h.fileserver_id NOT IN (SELECT o.fileserver_id FROM pending_prunes o
                                          WHERE o.repository_id = n.repository_id)) > 0
         AND (NOT EXISTS (SELECT 1 FROM inventory_drift i WHERE i.repository_id = n.repository_id
                             AND i.fileserver_id = n.fileserver_id AND i.found = 'untracked')
              OR (SELECT p.healthy_count >= p.replication_factor FROM repository_redundancy p
                   WHERE p.repository_id = n.repository_id)));
