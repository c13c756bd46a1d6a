-- summary:  No mirror's pull is overdue by more than :overdue, and no mirror awaits an admin.
-- triggers: none
-- requires: mirrors
-- severity: high
-- param:    overdue = 30m
--
-- The lag is the time since the last successful pull began. The mirror has every change that its
-- upstream had then. Readers may not go without the pull that they need for a minute, because they
-- are then relayed, or served older refs than the mirror promises.
SELECT m.repository_id, m.url, m.pulled_at,
       (:now - COALESCE(m.pulled_at, m.mirrored_since)) / 60000 AS lag_minutes,
       CAST((:now - COALESCE(m.pulled_at, m.mirrored_since)) / 60000 AS TEXT) || ' min behind: '
           || COALESCE(m.error, 'no pull has finished') AS reason
  FROM mirror_status m
 WHERE m.due_at <= :now AND m.refusal IS NULL
   AND (m.due_at < :now - :overdue
        OR (m.awaited_since < :now - 60000 AND (m.max_staleness_ms >= 0 OR m.error IS NOT NULL)))
   AND NOT EXISTS (SELECT 1 FROM held_mirrors h
                    WHERE h.repository_id = m.repository_id AND (h.awaits_admin OR h.kind = 'gone'))
 UNION ALL
SELECT m.repository_id, m.url, m.pulled_at, (:now - m.pulled_at) / 60000, h.reason
  FROM held_mirrors h
 CROSS JOIN mirror_status m
 WHERE m.repository_id = h.repository_id AND h.awaits_admin;
