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
 UNION ALL
SELECT id, lfs_verified_at, lfs_verified_at, 30, 'a fileserver has returned with an old replica'
  FROM repositories p
  JOIN (SELECT repository_id, max(since) AS since FROM leftover_copies
         WHERE kind = 'untracked' AND online GROUP BY repository_id) AS c ON c.repository_id = p.id
 WHERE lfs_verified_at < c.since AND lfs_verified_at + 0 >= :now - :age
   AND lfs_verified_at + 0 >= (SELECT lfs_suspect_since FROM fleet_status);
