-- summary:  Every LFS object has an intact copy, in the LFS store or in a backup.
-- requires: lfs
-- severity: LFS_LOST
--
-- An object is lost once a repair has found no intact copy. Only a clone or a mirror's upstream can
-- supply it, so this goal has no repair.
SELECT repository_id, count(*) AS objects, min(oid) AS first_oid,
       'lost LFS objects: ' || count(*) || ', such as ' || min(oid) AS reason
  FROM lfs_details
 WHERE state = 'lost' AND NOT removed
 GROUP BY repository_id;
