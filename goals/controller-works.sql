-- goal:       controller-works
-- summary:    Every goal evaluates successfully and ready repairs make progress.
-- subject:    key
-- severity:   high
-- param:      silence = 10m
-- param:      failures = 3
--
-- This goal monitors the control loop itself. If a goal's evaluations keep failing, its findings
-- are not updated and new problems go undetected. If findings are ready but no attempt of their
-- repair finishes, the workers are down or all attempts hang. A large backlog is not reported while
-- it makes progress.
--
-- The query must stay fast when there are many findings. It reads each goal's repair from a single
-- finding. It searches that goal's findings for a ready one only if no attempt of the repair has
-- finished recently. CASE enforces this order, LIMIT stops PostgreSQL from rewriting the subqueries
-- as joins, and ORDER BY makes it use the indexes.
SELECT 'goal ' || s.goal AS key, 500 AS priority,
       CAST(s.failures AS TEXT) || ' consecutive evaluations failed' AS reason, s.error, s.evaluated_at
  FROM goal_states s
 WHERE s.state = 'unknown' AND s.failures >= :failures
UNION ALL
SELECT 'repair ' || still.repair, 500, 'findings are ready but no attempt has finished recently', NULL, NULL
  FROM (SELECT DISTINCT w.repair
          FROM (SELECT s.goal, (SELECT n.repair FROM findings n WHERE n.goal = s.goal ORDER BY n.goal, n.subject LIMIT 1) AS repair
                  FROM goal_states s WHERE s.findings > 0) AS w
         WHERE CASE WHEN (SELECT h.id FROM attempt_history h
                           WHERE h.finished_at > :now - :silence AND h.repair = w.repair
                           ORDER BY h.finished_at LIMIT 1) IS NULL
                    THEN (SELECT n.id FROM findings n
                           WHERE n.goal = w.goal AND n.state = 'ready' AND n.repair = w.repair
                             AND n.next_at <= :now - :silence
                           ORDER BY n.goal, n.subject LIMIT 1)
               END IS NOT NULL) AS still;
