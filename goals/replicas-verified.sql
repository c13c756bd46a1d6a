-- goal:       replicas-verified
-- summary:    Every replica was verified against its disk within the last :age.
-- subject:    replica
-- repair:     verify
-- timeout:    30s
-- population: replicas
-- breaker:    none
-- param:      age = 7d
-- param:      most = 30000
-- recheck:    SELECT 1 FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id WHERE r.repository_id = :repository_id AND r.fileserver_id = :fileserver_id AND r.in_sync AND r.state IN ('live', 'leaving') AND f.health = 'online' AND (r.verified_at IS NULL OR r.verified_at < :now - :age OR EXISTS (SELECT 1 FROM inventory_drift i WHERE i.repository_id = r.repository_id AND i.fileserver_id = r.fileserver_id AND i.found IN ('missing', 'changed')))
--
-- The database can disagree with the disks. For example, a fileserver that returns with an empty
-- disk appears healthy until its replicas are verified.
--
-- Out-of-sync replicas are left to replicas-match, because resync also reads the disk and two
-- repairs of one replica would block each other. Replicas flagged by the inventory are therefore
-- returned only while the database considers them in sync. These were either changed outside trued,
-- or are missing although a later write marked them in sync.
--
-- CROSS JOIN forces SQLite to start from the few inventory differences instead of all replicas.
--
-- At most :most overdue replicas are returned, so that a fleet of 100 million replicas does not
-- open a week of work in one evaluation. The limit cannot be much lower, because in such a fleet
-- 23,000 replicas become due between two evaluations.
--
-- Fileservers take turns. Each gets an equal share of the limit for its oldest replicas, and unused
-- shares go to the others. Ordering by age alone would let one slow, failing or recently offline
-- fileserver starve the rest. Replicas that were never verified come first, sorted by repository
-- ID, which is smaller than any timestamp.
--
-- A turn is one index range; a fileserver's last turn has no `until`. Both conditions in `taken`
-- mean `turn > 0`. Together they make PostgreSQL estimate one turn and use the index. When it
-- estimated thirty, it scanned all replicas.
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
       CASE WHEN w.verified_at IS NULL THEN 'never verified' ELSE 'verification overdue' END AS reason, w.verified_at
  FROM (SELECT r.repository_id, r.fileserver_id, r.verified_at FROM taken t CROSS JOIN replicas r
         WHERE r.fileserver_id = t.fileserver_id AND r.in_sync AND r.state = 'live'
           AND COALESCE(r.verified_at, r.repository_id) > t.since
           AND COALESCE(r.verified_at, r.repository_id) <= COALESCE(t.until, :now - :age - 1)
         ORDER BY t.turn, COALESCE(r.verified_at, r.repository_id) LIMIT :most) AS w
 WHERE NOT EXISTS (SELECT 1 FROM inventory_drift i WHERE i.repository_id = w.repository_id
                      AND i.fileserver_id = w.fileserver_id AND i.found <> 'untracked')
UNION ALL
SELECT r.repository_id, r.fileserver_id, CASE i.found WHEN 'missing' THEN 650 ELSE 600 END AS priority,
       i.found || ' on disk' AS reason, r.verified_at
  FROM inventory_drift i CROSS JOIN replicas r JOIN fileservers f ON f.id = r.fileserver_id
 WHERE r.repository_id = i.repository_id AND r.fileserver_id = i.fileserver_id
   AND i.found IN ('missing', 'changed') AND r.in_sync AND r.state IN ('live', 'leaving') AND f.health = 'online';
