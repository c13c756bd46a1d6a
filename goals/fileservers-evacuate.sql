-- goal:       fileservers-evacuate
-- summary:    Replicas that are being evacuated or moved are removed once they are no longer needed.
-- subject:    replica
-- repair:     evacuate
-- timeout:    60s
-- population: replicas
-- scope:      candidates
--
-- This goal covers replicas on evacuating or retiring fileservers, and replicas marked `leaving`
-- after a move. A replica is removed once enough other healthy, countable replicas exist to meet
-- the replication factor. The replicas-suffice goal creates those independently.
--
-- An abandoned removal has the highest priority. Until it finishes, the replica may be either in
-- place or in quarantine.
--
-- The other replicas are counted in a subquery instead of with GROUP BY, so the cost depends only
-- on the number of replicas being evacuated.
--
-- Single-fault candidates are skipped because they have no surplus or leaving replica. CROSS JOIN
-- forces SQLite to start from the candidates.
SELECT r.repository_id, r.fileserver_id,
       CASE r.state WHEN 'removing' THEN 300 ELSE 150 END AS priority,
       CASE r.state WHEN 'removing' THEN 'unfinished removal' WHEN 'leaving' THEN 'leaving and no longer needed'
            ELSE 'no longer needed on a fileserver set to ' || f.intent END AS reason,
       r.bytes, p.replication_factor
  FROM candidates s CROSS JOIN replicas r CROSS JOIN fileservers f CROSS JOIN repositories p
 WHERE NOT s.single_fault AND r.repository_id = s.repository_id AND f.id = r.fileserver_id AND p.id = r.repository_id
   AND p.removed_at IS NULL AND f.health = 'online'
   AND ((r.state = 'removing'
         AND NOT EXISTS (SELECT 1 FROM attempts a WHERE a.repository_id = r.repository_id AND a.step = 'remove'
                            AND a.goal <> 'fileservers-evacuate'))
        OR ((r.state = 'leaving' OR (r.state = 'live' AND f.intent IN ('evacuate', 'retire')))
            AND (SELECT count(*) FROM replicas o JOIN fileservers g ON g.id = o.fileserver_id
                  WHERE o.repository_id = r.repository_id AND o.fileserver_id <> r.fileserver_id
                    AND o.state = 'live' AND o.in_sync AND g.counts_for_replication AND g.health = 'online') >= p.replication_factor));
