-- goal:       lfs-objects-verified
-- summary:    Every repository's LFS objects were compared with the stores within the last :age.
-- subject:    repository
-- repair:     reconcile-lfs
-- triggers:   lfs-changed, scrub-requested, repair-finished
-- population: SELECT repository_count + 1 FROM features WHERE name = 'lfs'
-- breaker:    none
-- batch:      20000 order by lfs_verified_at
-- health:     routine
-- param:      age = 1d
-- reason:     comparison of LFS objects due
--
-- A comparison lists the objects without reading them. Every repository is due at once after the
-- store has lost an object or lfs.url has changed.
SELECT id AS repository_id, lfs_verified_at, lfs_verified_at AS progress, 30 AS priority
  FROM repositories
 WHERE lfs_verified_at < (SELECT CASE WHEN lfs_suspect_since > :now - :age THEN lfs_suspect_since
                                      ELSE :now - :age END
                            FROM fleet_settings
                           WHERE lfs_store IS NOT NULL)
   AND removed_at IS NULL;
