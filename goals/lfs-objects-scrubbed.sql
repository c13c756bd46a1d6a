-- goal:       lfs-objects-scrubbed
-- summary:    The content of every LFS object was checked within the last :age.
-- subject:    repository
-- repair:     scrub-lfs
-- triggers:   scrub-requested, repair-finished
-- population: SELECT repository_count + 1 FROM features WHERE name = 'lfs'
-- breaker:    none
-- batch:      20000 order by checked_at
-- health:     routine
-- param:      age = 30d
-- reason:     LFS objects due for a scrub: {objects}
--
-- An upload counts as a check, and a request sets checked_at to 0. A large repository takes several
-- attempts, so `progress` shows that the last one was effective.
SELECT o.repository_id, count(*) AS objects, min(o.checked_at) AS checked_at,
       CASE min(o.checked_at) WHEN 0 THEN 35 ELSE 20 END AS priority,
       (SELECT max(n.checked_at) FROM lfs_objects n
         WHERE n.repository_id = o.repository_id AND n.state = 'intact') AS progress
  FROM lfs_objects o
 WHERE o.state = 'intact'
   AND o.checked_at < (SELECT :now - :age FROM fleet_settings WHERE lfs_store IS NOT NULL)
   AND (SELECT p.removed_at FROM repositories p WHERE p.id = o.repository_id) IS NULL
 GROUP BY o.repository_id;
