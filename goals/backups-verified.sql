-- summary:  Every repository's current backup passed a trial restore within the last :age.
-- repair:   verify-backup
-- triggers: repair-finished
-- requires: backups
-- breaker:  none
-- batch:    20000 order by verified_at
-- severity: routine
-- param:    age = 30d
-- param:    extended_age = 1d
--
-- A new chain is verified at once. A trial restore reads the whole chain, so one that has gained
-- points waits for :extended_age. After a failure, the finding stays open until a chain passes.
--
-- The conditions are a column, because PostgreSQL would sort a branch that has a WHERE clause
-- instead of using an index.
SELECT c.repository_id, c.bytes, c.verified_at, 20 AS priority,
       COALESCE('trial restore failed: ' || (SELECT max(f.error) FROM backup_details f
                                              WHERE f.repository_id = c.repository_id),
                'trial restore due') AS reason
  FROM (SELECT repository_id, bytes, verified_at, superseded_at, verified_at < :now - :age AS is_due
          FROM backup_details
        UNION ALL
        SELECT repository_id, bytes, verified_at, superseded_at,
               unverified_points > 0 AND verified_at BETWEEN :now - :age AND :now - :extended_age
          FROM backup_details) c
 WHERE c.superseded_at IS NULL AND c.is_due
   AND EXISTS (SELECT 1 FROM features WHERE name = 'backups');
