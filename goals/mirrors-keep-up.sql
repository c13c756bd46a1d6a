-- summary:  No mirror's pull is overdue by more than :overdue.
-- triggers: none
-- requires: mirrors
-- severity: high
-- param:    overdue = 30m
--
-- The lag is the time since the last successful pull began. The mirror has every change that its
-- upstream had then. A mirror with a limit on staleness may not keep its readers without a pull for
-- a minute, because they are then served older refs than it promises.
SELECT repository_id, url, pulled_at,
       (:now - COALESCE(pulled_at, mirrored_since)) / 60000 AS lag_minutes,
       CAST((:now - COALESCE(pulled_at, mirrored_since)) / 60000 AS TEXT) || ' min behind: '
           || COALESCE(error, 'no pull has finished') AS reason
  FROM mirror_status
 WHERE due_at <= :now AND refusal IS NULL
   AND (due_at < :now - :overdue
        OR (max_staleness_ms IS NOT NULL AND awaited_since < :now - 60000));
