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
--
-- The second branch finds the chains that predate an emptied or replaced store. Its condition is a
-- column, because PostgreSQL would sort a branch that has a WHERE clause instead of using an index.
-- SQLite would sort too, unless `reason` is an expression in both branches.
SELECT d.repository_id, d.bytes, d.due_since,
       CASE WHEN d.due_since < 0 THEN 100 ELSE 40 END AS priority, d.reason,
       (SELECT COALESCE(max(c.backed_up_at), 0) FROM backup_details c
         WHERE c.repository_id = d.repository_id) +
       COALESCE((SELECT record_version FROM repositories WHERE id = d.repository_id), 0) AS progress
  FROM (SELECT repository_id, bytes, due_since, reason || '' AS reason,
               due_since <= (SELECT :now - :delay FROM features WHERE name = 'backups') AS is_due
          FROM due_backups
        UNION ALL
        SELECT repository_id, bytes, backed_up_at, 'the backup store was emptied or replaced',
               backed_up_at < (SELECT backup_store_since FROM fleet_status)
               AND (SELECT COALESCE(p.backup_due_since > :now - :delay, TRUE) FROM repositories p
                     WHERE p.id = b.repository_id) AND superseded_at IS NULL
          FROM backup_details b) d
 WHERE d.is_due;
