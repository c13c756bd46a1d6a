-- goal:       replicas-writable
-- summary:    No full disk keeps a replica out of sync or a repository without a write quorum.
-- subject:    replica
-- repair:     relocate
-- triggers:   replica-stale, fileserver-changed, repair-finished
-- timeout:    60s
-- population: replicas
-- param:      margin = 1MiB
--
-- A resync needs space for the difference in size, plus :margin. Other replicas on a full disk
-- still serve reads, so they move only if they block pushes and some disk has space.
SELECT r.repository_id, r.fileserver_id, 450 AS priority, p.bytes,
       'out of sync, and its disk has no space for the update' AS reason
  FROM replicas r
  JOIN fileservers f ON f.id = r.fileserver_id
  JOIN repositories p ON p.id = r.repository_id
 WHERE NOT r.in_sync AND r.state = 'live' AND p.removed_at IS NULL
   AND f.health = 'online' AND f.counts_for_replication
   AND (f.disk_state = 'full'
        OR (p.bytes > r.bytes AND f.disk_free < p.bytes - r.bytes + :margin))
UNION ALL
SELECT r.repository_id, r.fileserver_id, 450, p.bytes,
       'its disk is full, and too few other replicas can accept a push'
  FROM fileservers f CROSS JOIN replicas r CROSS JOIN repositories p
 WHERE f.disk_state = 'full' AND f.health = 'online' AND f.counts_for_replication
   AND r.fileserver_id = f.id AND r.in_sync AND r.state = 'live'
   AND p.id = r.repository_id AND p.removed_at IS NULL
   AND EXISTS (SELECT 1 FROM fileservers WHERE accepts_replicas AND disk_state = 'ok')
   AND (SELECT count(*) FROM countable_replicas o
         WHERE o.repository_id = p.id
           AND o.fileserver_id NOT IN (SELECT id FROM fileservers WHERE disk_state = 'full'))
       <= p.voter_count / 2;
