-- summary:  Evacuated and moved replicas are removed once they are no longer needed.
-- repair:   evacuate
-- severity: routine
--
-- Other goals create the replacements first. An abandoned removal has the highest priority, because
-- until it finishes the replica may be either in place or in quarantine.
SELECT repository_id, fileserver_id, bytes, replication_factor,
       CASE state WHEN 'removing' THEN 300 ELSE 150 END AS priority,
       CASE state WHEN 'removing' THEN 'unfinished removal'
                  WHEN 'leaving' THEN 'leaving and no longer needed'
                  ELSE 'no longer needed on a fileserver set to ' || intent END AS reason
  FROM surplus_replicas r
 WHERE state = 'leaving'
    OR (state = 'live' AND intent IN ('evacuate', 'retire'))
    OR (state = 'removing'
        AND (SELECT count(*) FROM replica_details d
              WHERE d.repository_id = r.repository_id
                AND d.attempt_removes AND d.attempt_goal <> :goal) = 0);
