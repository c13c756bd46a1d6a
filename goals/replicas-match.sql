-- summary:  Every reachable replica has the authoritative refs of its repository.
-- repair:   resync
-- triggers: replica-stale, fileserver-changed, repair-finished
--
-- The priority is higher when fewer than two healthy replicas remain.
SELECT r.repository_id, r.fileserver_id, p.bytes, r.version, p.version AS expected_version,
       r.out_of_sync_since,
       CASE WHEN (SELECT count(*) FROM healthy_replicas h WHERE h.repository_id = p.id) < 2
            THEN 500 ELSE 300 END AS priority,
       CASE WHEN r.drift = 'missing' THEN 'missing on disk'
            WHEN NOT r.has_checksum THEN 'refs are unknown or corrupt'
            WHEN r.version < p.version THEN 'stale: version ' || r.version || ' of ' || p.version
            ELSE 'refs do not match the authoritative checksum' END AS reason
  FROM replica_details r
  JOIN repositories p ON p.id = r.repository_id
 WHERE NOT r.in_sync AND r.state IN ('live', 'leaving') AND r.online;
