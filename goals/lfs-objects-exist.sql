-- goal:       lfs-objects-exist
-- summary:    Every LFS object has an intact copy, in the LFS store or in a backup.
-- subject:    repository
-- triggers:   lfs-changed
-- population: SELECT repository_count + 1 FROM features WHERE name = 'lfs'
-- severity:   high
-- health:     LFS_LOST
-- reason:     lost LFS objects: {objects}, such as {first_oid}
--
-- An object is lost once a repair has found no intact copy. Only a clone or a mirror's upstream can
-- supply it, so this goal has no repair.
SELECT o.repository_id, count(*) AS objects, min(o.oid) AS first_oid
  FROM lfs_objects o
 WHERE o.state = (SELECT 'lost' FROM fleet_settings WHERE lfs_store IS NOT NULL)
   AND (SELECT p.removed_at FROM repositories p WHERE p.id = o.repository_id) IS NULL
 GROUP BY o.repository_id;
