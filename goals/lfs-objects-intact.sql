-- summary:  No LFS object is known to be missing or corrupt, and no purged one has a copy left.
-- repair:   reconcile-lfs
-- triggers: lfs-changed, repair-finished
-- requires: lfs
-- breaker:  none
-- batch:    20000 order by found_at
--
-- There is no circuit breaker: the repair only writes verified content, and the loss of a whole
-- store must not wait for an operator. `progress` shows that new damage is not the old one.
SELECT repository_id, 110 AS priority, min(checked_at) AS found_at, max(checked_at) AS progress,
       'LFS objects: ' || count(CASE WHEN state = 'missing' THEN 1 END) || ' missing, '
           || count(CASE WHEN state = 'corrupt' THEN 1 END) || ' corrupt, '
           || count(CASE WHEN state = 'purging' THEN 1 END) || ' to purge' AS reason
  FROM lfs_details
 WHERE state IN ('missing', 'corrupt', 'purging') AND (state = 'purging' OR NOT removed)
 GROUP BY repository_id;
