-- goal:       changes-finish
-- summary:    No replica creation or removal is left unfinished.
-- subject:    replica
-- repair:     resume
-- timeout:    30s
-- population: replicas
-- param:      after = 1h
-- param:      per_gib = 30m
--
-- A worker that crashes leaves its replica row in state `creating` or `removing`. Usually the next
-- attempt continues the work. If the replica is no longer needed or the finding has closed, the row
-- would stay forever and block placement on that fileserver.
--
-- The threshold, :after plus :per_gib for each GiB, is far above the normal duration. Repositories
-- with a live attempt are skipped unless the attempt is this goal's own repair. Removed
-- repositories are handled by removals-finish.
SELECT r.repository_id, r.fileserver_id, 250 AS priority,
       CASE WHEN r.state = 'creating' THEN 'replica creation was interrupted'
            ELSE 'replica removal was interrupted' END AS reason,
       r.state, r.state_since
  FROM replicas r
  JOIN repositories p ON p.id = r.repository_id
  JOIN fileservers f ON f.id = r.fileserver_id
 WHERE r.state <> 'live' AND r.state IN ('creating', 'removing') AND p.removed_at IS NULL
   AND r.state_since < :now - :after - p.bytes / 1073741824 * :per_gib AND f.health = 'online'
   AND NOT EXISTS (SELECT 1 FROM attempts a WHERE a.repository_id = r.repository_id AND a.repair <> 'resume');
