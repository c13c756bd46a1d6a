-- summary:  Every repository's LFS objects were compared with the stores within the last :age.
-- repair:   reconcile-lfs
-- triggers: lfs-changed, requested, repair-finished
-- requires: lfs
-- breaker:  none
-- batch:    20000 order by lfs_verified_at
-- severity: routine
-- param:    age = 1d
--
-- A comparison lists the objects without reading them. Every repository is due at once after the
-- store has lost an object or lfs.url has changed.
SELECT id AS repository_id, lfs_verified_at, lfs_verified_at AS progress, 30 AS priority,
       'comparison of LFS objects due' AS reason
  FROM repositories
 WHERE lfs_verified_at < (SELECT CASE WHEN lfs_suspect_since > :now - :age THEN lfs_suspect_since
                                      ELSE :now - :age END
                            FROM fleet_status
                           WHERE lfs_suspect_since IS NOT NULL)
   AND removed_at IS NULL;
