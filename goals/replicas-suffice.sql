-- summary:  Every repository has enough countable replicas to meet its replication factor.
-- repair:   re-replicate
-- triggers: replication-changed, fileserver-changed, repair-finished
-- param:    resync_timeout = 1h
--
-- A replica that has been out of sync for :resync_timeout is replaced. Repositories with the fewest
-- healthy replicas come first, except that those with none have no source to copy from.
SELECT repository_id, replication_factor,
       CASE WHEN stale_since <= :now - :resync_timeout THEN in_sync_count
            ELSE countable_count END AS countable,
       CASE healthy_count WHEN 0 THEN 50 WHEN 1 THEN 800 WHEN 2 THEN 600 ELSE 400 END AS priority,
       CASE WHEN stale_since <= :now - :resync_timeout THEN in_sync_count
            ELSE countable_count END || ' of ' || replication_factor || ' replicas' AS reason
  FROM candidate_redundancy
 WHERE countable_count < replication_factor OR stale_since <= :now - :resync_timeout;
