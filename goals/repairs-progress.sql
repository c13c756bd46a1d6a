-- summary:  Every repair with ready findings has finished an attempt within :timeout.
-- severity: high
-- param:    timeout = 10m
--
-- If this goal is unmet, the workers are down or all attempts hang. A large backlog is not reported
-- while it makes progress.
SELECT DISTINCT 'repair ' || repair AS key, 500 AS priority,
       'findings are ready but no attempt has finished recently' AS reason
  FROM goal_status b
 WHERE repair IS NOT NULL
   AND (SELECT min(h.finished_at) FROM attempt_history h
         WHERE h.repair = b.repair AND h.finished_at > :now - :timeout) IS NULL
   AND ready_since <= :now - :timeout;
