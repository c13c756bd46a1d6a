-- summary:  The largest owners do not grow while the fleet is nearly full.
-- kind:     storage-limit
-- triggers: fileserver-changed
-- breaker:  none
-- severity: high
--
-- The fleet is nearly full when repositories take seven eighths of the space that they can use, so
-- other files on the disks raise nothing. An owner is then large if it stores more than an average
-- fileserver has free, and a thousandth of the total. Only such a fleet reads its owners. While
-- this goal is in force, routers also refuse pushes that would fill disks before it is evaluated.
-- LFS objects count unless they are in an external store.
WITH disks AS (
  SELECT sum(disk_used) AS used, avg(disk_free) AS room,
         sum(CASE WHEN disk_free > capacity / 100 THEN disk_free ELSE capacity / 100 END) AS free
    FROM fileserver_status
   WHERE counts_for_replication AND intent = 'serve'),
owned AS (
  SELECT owner, shared_bytes,
         bytes - CASE WHEN EXISTS (SELECT 1 FROM lfs_sizes) THEN 0 ELSE lfs_bytes END AS bytes
    FROM owner_usage),
crowded AS (
  SELECT room, free, (SELECT sum(bytes) FROM owned) AS stored
    FROM disks
   WHERE used > 7 * free)
SELECT owner, bytes + shared_bytes AS bytes,
       'the fileservers are nearly full, and this owner is among the largest' AS reason
  FROM crowded CROSS JOIN fleet_status CROSS JOIN owned
 WHERE EXISTS (SELECT 1 FROM crowded) AND stored * default_replication_factor > 7 * free
   AND bytes + shared_bytes > room AND bytes + shared_bytes > stored / 1000;
