-- summary:  Full disks leave no repository without a write quorum, while other disks have space.
-- repair:   relocate
-- triggers: fileserver-changed, repair-finished
SELECT r.repository_id, r.fileserver_id, 450 AS priority, r.bytes,
       'its disk is full, and too few other replicas can accept a push' AS reason
  FROM fileserver_status f
 CROSS JOIN replica_details r
 WHERE f.disk_state = 'full' AND f.health = 'online' AND f.counts_for_replication
   AND r.fileserver_id = f.fileserver_id AND r.in_sync AND r.state = 'live'
   AND EXISTS (SELECT 1 FROM fileserver_status WHERE accepts_replicas AND disk_state = 'ok')
   AND (SELECT count(*) FROM countable_replicas o
         WHERE o.repository_id = r.repository_id
           AND o.fileserver_id NOT IN (SELECT fileserver_id FROM fileserver_status
                                        WHERE disk_state = 'full'))
       <= (SELECT p.voter_count / 2 FROM repositories p
            WHERE p.id = r.repository_id AND p.removed_at IS NULL);
