-- summary:  Every LFS object has an intact copy, in the LFS store or in a backup.
-- triggers: lfs-changed
-- requires: lfs
-- severity: LFS_LOST
--
-- An object is lost once a repair has found no intact copy. Only a clone or a mirror's upstream can
-- supply it, so this goal has no repair.
SELECT o.repository_id, count(*) AS objects, min(o.oid) AS first_oid,
       'lost LFS objects: ' || count(*) || ', such as ' || min(o.oid) AS reason
  FROM lfs_objects o
 WHERE o.state = (SELECT 'lost' FROM fleet_settings WHERE lfs_store IS NOT NULL)
   AND (SELECT p.removed_at FROM repositories p WHERE p.id = o.repository_id) IS NULL
 GROUP BY o.repository_id;
