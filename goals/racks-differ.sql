-- summary:  The replicas of each repository are in different racks wherever free space allows.
-- repair:   spread
-- triggers: repair-finished
--
-- The repair adds a replica in another rack, and replicas-not-excess later removes the surplus one.
-- Repositories that lack an in-sync replica heal first, but a replica that is being created keeps
-- the finding open. Placement rules and zones take precedence.
SELECT repository_id, 200 AS priority, bytes, replication_factor, countable_racks AS racks,
       'in ' || countable_racks || ' of ' || replication_factor || ' racks' AS reason
  FROM candidate_redundancy p
 WHERE countable_racks < replication_factor AND countable_count >= replication_factor
   AND (stale_since IS NULL
        OR (SELECT count(*) FROM replica_details r
             WHERE r.repository_id = p.repository_id AND r.state = 'creating') > 0)
   AND (SELECT min(o.utilization) FROM spread_options o
         WHERE o.repository_id = p.repository_id AND o.improves = 'racks')
       <= (SELECT max_utilization FROM fleet_status);
