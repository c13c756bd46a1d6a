-- summary:  The replicas of each repository are spread evenly over the zones that it can use.
-- repair:   spread
-- triggers: repair-finished
-- requires: zones
--
-- The repair adds a replica in another zone, and replicas-not-excess later removes the surplus one.
-- A zone is usable if it has a fileserver with free space that the placement rules allow.
SELECT repository_id, 210 AS priority, bytes, replication_factor, countable_count AS countable,
       (SELECT count(*) FROM countable_replicas c
         WHERE c.repository_id = p.repository_id
         GROUP BY c.zone
         ORDER BY 1 DESC
         LIMIT 1)
           || ' of ' || countable_count || ' replicas are in one zone' AS reason
  FROM candidate_redundancy p
 WHERE may_be_uneven AND countable_count >= replication_factor
   AND (stale_since IS NULL
        OR (SELECT count(*) FROM replica_details r
             WHERE r.repository_id = p.repository_id AND r.state = 'creating') > 0)
   AND (SELECT min(o.utilization) FROM spread_options o
         WHERE o.repository_id = p.repository_id AND o.improves = 'zones')
       <= (SELECT max_utilization FROM fleet_status);
