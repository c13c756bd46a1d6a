-- summary:  Every change to a repository is backed up after :delay.
-- repair:   back-up
-- triggers: requested, repair-finished
-- requires: backups
-- breaker:  none
-- batch:    20000 order by due_since
-- severity: routine
-- param:    delay = 5m
--
-- The goal is off unless backup.url is set. Changes within :delay share one backup point. A busy
-- repository is due again at once, so `progress` shows that its last backup was effective.
SELECT d.repository_id, d.bytes, d.due_since,
       CASE WHEN d.due_since < 0 THEN 100 ELSE 40 END AS priority,
       CASE WHEN d.due_since < 0 THEN 'backup requested'
            WHEN d.due_since = 0 THEN 'no backup yet'
            ELSE 'changed since the last backup' END AS reason,
       (SELECT COALESCE(max(c.backed_up_at), 0) FROM backup_chains c
         WHERE c.repository_id = d.repository_id) AS progress
  FROM due_backups d
 WHERE d.due_since <= (SELECT :now - :delay FROM fleet_settings WHERE backup_store IS NOT NULL);
