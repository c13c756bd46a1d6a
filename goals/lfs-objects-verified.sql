-- summary:  Every repository's LFS objects were compared with the stores within the last :age.
-- repair:   reconcile-lfs
-- triggers: lfs-changed, requested, repair-finished
-- requires: lfs
-- breaker:  none
-- batch:    20000 order by lfs_verified_at
-- severity: routine
-- param:    age = 1d
--
-- A comparison lists the objects without reading them. Every repository is due at once after an
-- external store has lost an object or lfs.url has changed. A repository is also due when a
-- fileserver returns with an old replica, which may have lost objects or purged ones.
SELECT id AS repository_id, lfs_verified_at, lfs_verified_at AS progress, 30 AS priority,
       'comparison of LFS objects due' AS reason
  FROM repositories
 WHERE lfs_verified_at < (SELECT CASE WHEN lfs_suspect_since > :now - :age THEN lfs_suspect_since
                                      ELSE :now - :age END
                            FROM fleet_status
                           WHERE lfs_suspect_since IS NOT NULL)
   AND removed_at IS NULL
 UNION
SELECT p.id, p.lfs_verified_at, p.lfs_verified_at, 30, 'comparison of LFS objects due'
  FROM leftover_copies c
  JOIN repositories p ON p.id = c.repository_id
 WHERE c.kind = 'untracked' AND c.online AND p.lfs_verified_at < c.since;
