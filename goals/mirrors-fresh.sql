-- summary:  Every mirror is pulled when it is due.
-- repair:   pull
-- triggers: requested, repair-finished
-- requires: mirrors
-- breaker:  none
-- severity: routine
--
-- A mirror stays due until a pull succeeds. Failing mirrors come last, so that an upstream that is
-- down does not delay the others. `progress` shows that a pull had an effect although the next one
-- is already due.
SELECT m.repository_id, m.url, m.pulled_at, COALESCE(m.pulled_at, 0) AS progress,
       CASE WHEN m.error IS NULL THEN 15 ELSE 12 END AS priority,
       COALESCE('the last pull failed: ' || m.error, 'a pull is due') AS reason
  FROM mirrors m
  JOIN repositories p ON p.id = m.repository_id
 WHERE m.due_at <= :now
   AND p.removed_at IS NULL
   -- A mirror is not pulled while a storage limit refuses its growth.
   AND (SELECT reason FROM repository_refusals WHERE repository_id = p.id) IS NULL;
