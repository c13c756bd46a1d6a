-- summary:  No goal has failed :failures evaluations in a row.
-- severity: high
-- param:    failures = 3
--
-- While a goal's evaluations fail, its findings are not updated and new problems go undetected.
SELECT 'goal ' || goal AS key, 500 AS priority, failures, error, evaluated_at,
       failures || ' consecutive evaluations failed' AS reason
  FROM goal_states
 WHERE state = 'unknown' AND failures >= :failures;
