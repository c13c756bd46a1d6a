-- summary:  No goal's evaluations keep failing.
-- severity: high
--
-- While a goal's evaluations fail, its findings are not updated and new problems go undetected.
-- The view also raises GOAL_STALE. This goal adds findings, which webhooks receive.
SELECT 'goal ' || goal AS key, 500 AS priority, failures, error, evaluated_at,
       failures || ' consecutive evaluations failed' AS reason
  FROM failing_goals;
