-- summary:  The replicas of each repository are spread evenly over the zones that it can use.
-- repair:   spread
-- triggers: repair-finished
-- requires: zones
-- param:    resync_timeout = 1h
-- param:    max_utilization = 90%
--
-- The repair adds a replica in another zone, and replicas-not-excess later removes the surplus one.
-- A zone is usable if it has a fileserver with free space that the placement rules allow. Keep
-- :max_utilization equal to `fleet.max_utilization`.
SELECT repository_id, 210 AS priority, bytes, replication_factor, countable_count AS countable,
       (SELECT count(*)
          FROM countable_replicas c
         WHERE c.repository_id = p.repository_id
         GROUP BY c.zone
         ORDER BY 1 DESC
         LIMIT 1)
           || ' of ' || countable_count || ' replicas are in one zone' AS reason
  FROM candidate_redundancy p
 WHERE may_be_uneven AND countable_count >= replication_factor
   AND COALESCE(stale_since, :now) > :now - :resync_timeout
   AND (SELECT min(o.utilization) FROM spread_options o
         WHERE o.repository_id = p.repository_id AND o.improves = 'zones') <= :max_utilization;
