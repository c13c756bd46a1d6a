-- summary:  Every replica has an intact copy of each of its repository's LFS objects.
-- repair:   reconcile-lfs
-- triggers: lfs-changed, fileserver-changed, repair-finished
-- requires: lfs
-- breaker:  none
-- batch:    20000 order by repository_id
--
-- There is no circuit breaker, because the repair only writes verified content. It also moves the
-- objects of a former external store. `progress` shows that new gaps are not the old ones.
SELECT repository_id, 120 AS priority, CAST(sum(bytes) AS BIGINT) AS bytes,
       count(*) + max(since) AS progress,
       'LFS copies: ' || count(CASE WHEN since > 0 THEN 1 END) || ' missing, '
           || count(CASE WHEN since = 0 THEN 1 END) || ' to move' AS reason
  FROM (SELECT repository_id, bytes, since FROM lfs_gaps WHERE online
        UNION ALL
        SELECT repository_id, bytes, 0 FROM lfs_unmoved) AS wanted
 GROUP BY repository_id;
