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
SELECT repository_id, count(*) AS objects, min(checked_at) AS checked_at,
       CASE min(checked_at) WHEN 0 THEN 35 ELSE 20 END AS priority,
       (SELECT max(n.checked_at) FROM lfs_details n
         WHERE n.repository_id = o.repository_id AND n.state = 'intact') AS progress,
       'LFS objects due for a scrub: ' || count(*) AS reason
  FROM lfs_details o
 WHERE state = 'intact' AND checked_at < :now - :age AND NOT removed
 GROUP BY repository_id;
