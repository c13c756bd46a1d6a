-- summary:  No LFS object is known to be missing or corrupt, and no purged one has a copy left.
-- repair:   reconcile-lfs
-- triggers: lfs-changed, repair-finished
-- requires: lfs
-- breaker:  none
-- batch:    20000 order by found_at
--
-- There is no circuit breaker: the repair only writes verified content, and the loss of a whole
-- store must not wait for an operator. `progress` shows that new damage is not the old one.
SELECT o.repository_id, 110 AS priority,
       min(o.checked_at) AS found_at, max(o.checked_at) AS progress,
       'LFS objects: ' || count(CASE WHEN o.state = 'missing' THEN 1 END) || ' missing, '
           || count(CASE WHEN o.state = 'corrupt' THEN 1 END) || ' corrupt, '
           || count(CASE WHEN o.state = 'purging' THEN 1 END) || ' to purge' AS reason
  FROM lfs_objects o
 WHERE o.state IN ('missing', 'corrupt', 'purging')
   AND (o.state = 'purging'
        OR (SELECT p.removed_at FROM repositories p WHERE p.id = o.repository_id) IS NULL)
   AND EXISTS (SELECT 1 FROM fleet_settings WHERE lfs_store IS NOT NULL)
 GROUP BY o.repository_id;
