-- goal:       replicas-verified
-- summary:    Every replica was compared with what is on its disk in the last :age.
-- subject:    replica
-- repair:     verify
-- timeout:    30s
-- population: replicas
-- brake:      none
-- param:      age = 7d
-- param:      most = 30000
-- recheck:    SELECT 1 FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id WHERE r.repository_id = :repository_id AND r.fileserver_id = :fileserver_id AND r.in_sync AND r.state IN ('live', 'leaving') AND f.health = 'online' AND (r.verified_at IS NULL OR r.verified_at < :now - :age OR EXISTS (SELECT 1 FROM inventory i WHERE i.repository_id = r.repository_id AND i.fileserver_id = r.fileserver_id AND i.found IN ('missing', 'changed')))
--
-- SQL is only as true as the disks it describes: a fileserver that came back with an
-- empty disk looks perfect in these tables until somebody looks.
--
-- Copies that are known to be out of sync are left to replicas-match: a resync compares
-- with the disk as well, and two repairs for one copy would only wait for each other. So
-- of those that the inventory flags, the ones that SQL still takes for good are returned:
-- changed by another hand, or missing although a later statement made them good again.
--
-- The CROSS JOIN makes SQLite begin with the few differences, not with all replicas.
--
-- At most 30,000 at once: with a hundred million replicas a week's due ones must not become
-- one evaluation's findings. Fewer would not do, for 23,000 of so many become due between two
-- evaluations.
--
-- Fileservers take turns: each has an equal share of them for its oldest, and what some do
-- not need goes to the others, share by share. The oldest of all might stand on one that was
-- away, is slow or refuses, and nothing else would be looked at until it has caught up. Those
-- that were never verified come first, by their numbers: no moment is as small.
--
-- A turn is one stretch of an index; the last one of a fileserver has no `until`. Both
-- conditions of `taken` say `turn > 0`: so PostgreSQL expects one turn and keeps to that index.
-- Expecting thirty, it read all replicas.
WITH RECURSIVE turns (fileserver_id, turn, since, until) AS (
  SELECT id, 0, CAST(-1 AS BIGINT), CAST(-1 AS BIGINT) FROM fileservers WHERE health = 'online'
  UNION ALL
  SELECT t.fileserver_id, t.turn + 1, t.until,
         (SELECT COALESCE(r.verified_at, r.repository_id) FROM replicas r
           WHERE r.fileserver_id = t.fileserver_id AND r.in_sync AND r.state = 'live'
             AND COALESCE(r.verified_at, r.repository_id) > t.until
             AND COALESCE(r.verified_at, r.repository_id) < :now - :age
           ORDER BY COALESCE(r.verified_at, r.repository_id) LIMIT 1
          OFFSET (SELECT CASE WHEN :most > count(*) THEN :most / count(*) - 1 ELSE 0 END
                    FROM fileservers WHERE health = 'online'))
    FROM turns t WHERE t.until IS NOT NULL
), taken AS (
  SELECT * FROM turns WHERE sign(turn) = 1 AND turn BETWEEN 1 AND :most
   LIMIT (SELECT 2 * count(*) FROM fileservers WHERE health = 'online')
)
SELECT w.repository_id, w.fileserver_id, 50 AS priority,
       CASE WHEN w.verified_at IS NULL THEN 'never verified' ELSE 'not verified lately' END AS reason, w.verified_at
  FROM (SELECT r.repository_id, r.fileserver_id, r.verified_at FROM taken t CROSS JOIN replicas r
         WHERE r.fileserver_id = t.fileserver_id AND r.in_sync AND r.state = 'live'
           AND COALESCE(r.verified_at, r.repository_id) > t.since
           AND COALESCE(r.verified_at, r.repository_id) <= COALESCE(t.until, :now - :age - 1)
         ORDER BY t.turn, COALESCE(r.verified_at, r.repository_id) LIMIT :most) AS w
 WHERE NOT EXISTS (SELECT 1 FROM inventory i WHERE i.repository_id = w.repository_id
                      AND i.fileserver_id = w.fileserver_id AND i.found <> 'untracked')
UNION ALL
SELECT r.repository_id, r.fileserver_id, CASE i.found WHEN 'missing' THEN 650 ELSE 600 END AS priority,
       i.found || ' on its disk' AS reason, r.verified_at
  FROM inventory i CROSS JOIN replicas r JOIN fileservers f ON f.id = r.fileserver_id
 WHERE r.repository_id = i.repository_id AND r.fileserver_id = i.fileserver_id
   AND i.found IN ('missing', 'changed') AND r.in_sync AND r.state IN ('live', 'leaving') AND f.health = 'online';
