-- summary:  The content of every LFS object was checked within the last :age.
-- repair:   scrub-lfs
-- triggers: requested, repair-finished
-- requires: lfs
-- breaker:  none
-- batch:    20000 order by checked_at
-- severity: routine
-- param:    age = 30d
--
-- An upload counts as a check, and a request sets checked_at to 0. A large repository takes several
-- attempts, so `progress` shows that the last one was effective.
SELECT o.repository_id, count(*) AS objects, min(o.checked_at) AS checked_at,
       CASE min(o.checked_at) WHEN 0 THEN 35 ELSE 20 END AS priority,
       (SELECT max(n.checked_at) FROM lfs_objects n
         WHERE n.repository_id = o.repository_id AND n.state = 'intact') AS progress,
       'LFS objects due for a scrub: ' || count(*) AS reason
  FROM lfs_objects o
 WHERE o.state = 'intact'
   AND o.checked_at < (SELECT :now - :age FROM fleet_settings WHERE lfs_store IS NOT NULL)
   AND (SELECT p.removed_at FROM repositories p WHERE p.id = o.repository_id) IS NULL
 GROUP BY o.repository_id;
