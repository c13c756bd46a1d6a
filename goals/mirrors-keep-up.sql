-- summary:  No mirror's pull is overdue by more than :overdue.
-- triggers: none
-- requires: mirrors
-- severity: high
-- param:    overdue = 30m
--
-- The lag is the time since the last successful pull began. The mirror has every change that its
-- upstream had then.
SELECT repository_id, url, pulled_at,
       (:now - COALESCE(pulled_at, mirrored_since)) / 60000 AS lag_minutes,
       CAST((:now - COALESCE(pulled_at, mirrored_since)) / 60000 AS TEXT) || ' min behind: '
           || COALESCE(error, 'no pull has finished') AS reason
  FROM mirror_status
 WHERE due_at < :now - :overdue AND refusal IS NULL;
