-- summary:  No repository exceeds its replication factor for longer than :grace.
-- repair:   trim
-- triggers: replication-changed, repair-finished
-- severity: routine
-- param:    grace = 1h
--
-- A surplus replica is harmless, so it is removed only after all replicas have been healthy for
-- :grace. The goal prefers a replica that a placement rule forbids, then the most crowded zone,
-- then a shared rack, then the fullest disk. It compares disks in steps of 10% so that the choice
-- is stable between evaluations.
SELECT repository_id, fileserver_id, 40 AS priority, bytes, replication_factor,
       replica_count AS replicas,
       replica_count || ' replicas (replication factor ' || replication_factor || ')' AS reason
  FROM (SELECT *, row_number() OVER (
                    PARTITION BY repository_id
                    ORDER BY forbidden DESC, zone_replicas DESC, shares_rack DESC,
                             percent_used / 10 DESC, fileserver_id DESC) AS place
          FROM surplus_replicas
         WHERE stable_since <= :now - :grace) AS ranked
 WHERE place = 1;
