-- summary:  Every repository's current backup passed a trial restore within the last :age.
-- repair:   verify-backup
-- triggers: repair-finished
-- requires: backups
-- breaker:  none
-- batch:    20000 order by verified_at
-- severity: routine
-- param:    age = 30d
--
-- A new chain is verified at once, and every chain again after backup.url has changed. After a
-- failure, the finding stays open until a chain passes.
SELECT c.repository_id, c.bytes, c.verified_at, 20 AS priority,
       COALESCE('trial restore failed: ' || (SELECT max(f.error) FROM backup_chains f
                                              WHERE f.repository_id = c.repository_id),
                'trial restore due') AS reason
  FROM backup_chains c
 WHERE c.superseded_at IS NULL
   AND c.verified_at < (SELECT CASE WHEN backup_store_since > :now - :age THEN backup_store_since
                                    ELSE :now - :age END
                          FROM fleet_settings
                         WHERE backup_store IS NOT NULL);
