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
-- LFS objects count unless they are in an external store, which makes `external` 1 instead of 0.
WITH disks AS (
  SELECT sum(disk_used) AS used, avg(disk_free) AS room,
         sum(CASE WHEN disk_free > capacity / 100 THEN disk_free ELSE capacity / 100 END) AS free
    FROM fileserver_status
   WHERE counts_for_replication AND intent = 'serve'),
crowded AS (
  SELECT room, free, external, (SELECT sum(bytes - external * lfs_bytes) FROM owner_usage) AS stored
    FROM disks, (SELECT CAST(NOT EXISTS (SELECT 1 FROM lfs_sizes) AS INT) AS external) AS lfs
   WHERE used > 7 * free)
SELECT owner, bytes - external * lfs_bytes + shared_bytes AS bytes,
       'the fileservers are nearly full, and this owner is among the largest' AS reason
  FROM crowded CROSS JOIN fleet_status CROSS JOIN owner_usage
 WHERE EXISTS (SELECT 1 FROM crowded) AND stored * default_replication_factor > 7 * free
   AND bytes - external * lfs_bytes + shared_bytes > room
   AND bytes - external * lfs_bytes + shared_bytes > stored / 1000;
