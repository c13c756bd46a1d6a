-- goal:       replicas-match
-- summary:    Every reachable replica has the authoritative refs of its repository.
-- subject:    replica
-- repair:     resync
-- timeout:    30s
-- population: replicas
--
-- `in_sync` is set whenever a checksum is written, so this query reads a partial index instead of
-- comparing checksums. A replica that is missing on disk has no checksum and is also returned;
-- resync rebuilds it. Replicas on unreachable fileservers are skipped until the fileserver is back
-- online.
--
-- The priority is higher when fewer than two healthy replicas remain. Single-fault candidates
-- always have two, so their replicas are not counted.
SELECT r.repository_id, r.fileserver_id,
       CASE WHEN NOT EXISTS (SELECT 1 FROM candidates s WHERE s.repository_id = r.repository_id AND s.single_fault)
             AND (SELECT count(*) FROM replicas o
                   WHERE o.repository_id = r.repository_id AND o.in_sync AND o.state IN ('live', 'leaving')
                     AND o.fileserver_id NOT IN (SELECT id FROM fileservers
                                                  WHERE health = 'offline' OR empty_since IS NOT NULL)) < 2
            THEN 500 ELSE 300 END AS priority,
       CASE WHEN i.found = 'missing' THEN 'missing on disk'
            WHEN r.checksum IS NULL THEN 'refs are unknown or corrupt'
            WHEN r.version < p.version THEN 'stale: version ' || CAST(r.version AS TEXT) || ' of ' || CAST(p.version AS TEXT)
            ELSE 'refs do not match the authoritative checksum' END AS reason,
       p.bytes, r.version, p.version AS expected_version, r.out_of_sync_since
  FROM replicas r
  JOIN fileservers f ON f.id = r.fileserver_id
  JOIN repositories p ON p.id = r.repository_id
  LEFT JOIN inventory_drift i ON i.repository_id = r.repository_id AND i.fileserver_id = r.fileserver_id
 WHERE NOT r.in_sync AND r.state IN ('live', 'leaving') AND f.health = 'online';
