-- summary:  No mirror's pull is overdue by more than :overdue.
-- triggers: none
-- requires: mirrors
-- severity: high
-- param:    overdue = 30m
--
-- The lag is the time since the last successful pull began. The mirror has every change that its
-- upstream had then.
SELECT m.repository_id, m.url, m.pulled_at,
       (:now - COALESCE(m.pulled_at, m.created_at)) / 60000 AS lag_minutes,
       CAST((:now - COALESCE(m.pulled_at, m.created_at)) / 60000 AS TEXT) || ' min behind: '
           || COALESCE(m.error, 'no pull has finished') AS reason
  FROM mirrors m
  JOIN repositories p ON p.id = m.repository_id
 WHERE m.due_at < :now - :overdue
   AND p.removed_at IS NULL
   -- A mirror is not pulled while a storage limit refuses its growth.
   AND (SELECT reason FROM repository_refusals WHERE repository_id = p.id) IS NULL;
