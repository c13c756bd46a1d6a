-- summary:  The replicas of each repository are in different racks wherever free space allows.
-- repair:   spread
-- triggers: repair-finished
-- param:    resync_timeout = 1h
-- param:    max_utilization = 90%
--
-- The repair adds a replica in another rack, and replicas-not-excess later removes the surplus one.
-- Under-replicated repositories are left to replicas-suffice. A replica that is being created keeps
-- the finding open. Keep :max_utilization equal to `fleet.max_utilization`. Placement rules
-- and zones take precedence.
SELECT repository_id, 200 AS priority, bytes, replication_factor, countable_racks AS racks,
       'in ' || countable_racks || ' of ' || replication_factor || ' racks' AS reason
  FROM candidate_redundancy p
 WHERE countable_racks < replication_factor AND countable_count >= replication_factor
   AND COALESCE(stale_since, :now) > :now - :resync_timeout
   AND (SELECT min(o.utilization) FROM spread_options o
         WHERE o.repository_id = p.repository_id AND o.improves = 'racks') <= :max_utilization;
