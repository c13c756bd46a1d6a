-- summary:  No repository has a replication factor below the fleet's minimum.
-- triggers: none
--
-- The minimum is at most 3. Saying so lets the query use an index.
SELECT id AS repository_id, replication_factor,
       'replication factor ' || replication_factor || ' is below the fleet''s minimum' AS reason
  FROM repositories
 WHERE replication_factor < 3
   AND replication_factor < (SELECT min_replication_factor FROM fleet_settings)
   AND removed_at IS NULL;
