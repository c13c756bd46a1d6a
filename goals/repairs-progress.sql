-- summary:  Every repair with ready findings makes progress.
-- severity: high
--
-- If this goal is unmet, the workers are down or all attempts hang. The view also raises
-- BACKLOG_STALLED. This goal adds findings, which webhooks receive.
SELECT DISTINCT 'repair ' || repair AS key, 500 AS priority,
       'findings are ready but no attempt has finished recently' AS reason
  FROM stalled_repairs;
