-- summary:  Every reachable replica has the authoritative refs of its repository.
-- repair:   resync
-- triggers: replica-stale, fileserver-changed, repair-finished
--
-- The priority is higher when fewer than two healthy replicas remain.
SELECT r.repository_id, r.fileserver_id, p.bytes, r.version, p.version AS expected_version,
       r.out_of_sync_since,
       CASE WHEN (SELECT count(*) FROM healthy_replicas h WHERE h.repository_id = p.id) < 2
            THEN 500 ELSE 300 END AS priority,
       CASE WHEN i.found = 'missing' THEN 'missing on disk'
            WHEN r.checksum IS NULL THEN 'refs are unknown or corrupt'
            WHEN r.version < p.version THEN 'stale: version ' || r.version || ' of ' || p.version
            ELSE 'refs do not match the authoritative checksum' END AS reason
  FROM replicas r
  JOIN fileservers f ON f.id = r.fileserver_id
  JOIN repositories p ON p.id = r.repository_id
  LEFT JOIN inventory_drift i ON i.repository_id = p.id AND i.fileserver_id = f.id
 WHERE NOT r.in_sync AND r.state IN ('live', 'leaving') AND f.health = 'online';
