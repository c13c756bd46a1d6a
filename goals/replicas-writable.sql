-- summary:  No full disk keeps a replica out of sync.
-- repair:   relocate
-- triggers: replica-stale, fileserver-changed, repair-finished
-- param:    margin = 1MiB
--
-- A resync needs space for the difference in size, plus :margin. Replicas that are in sync still
-- serve reads, so they stay.
SELECT r.repository_id, r.fileserver_id, 450 AS priority, p.bytes,
       'out of sync, and its disk has no space for the update' AS reason
  FROM replica_details r
  JOIN fileserver_status f ON f.fileserver_id = r.fileserver_id
  JOIN repositories p ON p.id = r.repository_id
 WHERE NOT r.in_sync AND r.state = 'live' AND p.removed_at IS NULL
   AND f.health = 'online' AND f.counts_for_replication
   AND (f.disk_state = 'full'
        OR (p.bytes > r.bytes AND f.disk_free < p.bytes - r.bytes + :margin));
