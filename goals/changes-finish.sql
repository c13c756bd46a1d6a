-- summary:  No replica creation or removal is left unfinished.
-- repair:   resume
-- triggers: none
-- param:    after = 1h
-- param:    per_gib = 30m
--
-- A worker that crashes leaves its replica in state `creating` or `removing`. Usually the next
-- attempt continues the work. If there is none, the row would block placement on that fileserver.
-- The threshold, :after plus :per_gib for each GiB, is far above the normal duration.
SELECT r.repository_id, r.fileserver_id, 250 AS priority, r.state, r.state_since,
       CASE r.state WHEN 'creating' THEN 'replica creation was interrupted'
                    ELSE 'replica removal was interrupted' END AS reason
  FROM replica_details r
  JOIN repositories p ON p.id = r.repository_id
 WHERE r.state <> 'live' AND r.state <> 'leaving' AND p.removed_at IS NULL AND r.online
   AND r.state_since < :now - :after
         - (p.bytes + COALESCE((SELECT l.bytes FROM lfs_sizes l WHERE l.repository_id = p.id), 0))
           / 1073741824 * :per_gib
   AND (r.attempt_goal IS NULL OR r.attempt_goal = :goal);
