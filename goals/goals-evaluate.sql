-- goal:     goals-evaluate
-- summary:  No goal has failed :failures evaluations in a row.
-- subject:  key
-- severity: high
-- reason:   {failures} consecutive evaluations failed
-- param:    failures = 3
--
-- While a goal's evaluations fail, its findings are not updated and new problems go undetected.
SELECT 'goal ' || goal AS key, 500 AS priority, failures, error, evaluated_at
  FROM goal_states
 WHERE state = 'unknown' AND failures >= :failures;
