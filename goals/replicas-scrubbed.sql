-- goal:       replicas-scrubbed
-- summary:    Every object in every replica was checked within the last :age.
-- subject:    replica
-- repair:     scrub
-- timeout:    30s
-- population: replicas
-- breaker:    none
-- param:      age = 30d
-- param:      most = 20000
-- recheck:    SELECT 1 FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id WHERE r.repository_id = :repository_id AND r.fileserver_id = :fileserver_id AND r.in_sync AND r.state IN ('live', 'leaving') AND f.health = 'online' AND COALESCE(r.scrubbed_at, r.state_since) < :now - :age
--
-- Comparing refs and checking connectivity do not detect a flipped bit; only reading every object
-- does. A replica that has never been scrubbed ages from its creation, when it was fully checked,
-- so a new fleet is not scrubbed on its first day.
--
-- At most :most rows are returned, so that a fleet of 100 million replicas does not open a month of
-- work in one evaluation. Fileservers take turns as in replicas-verified, so a slow fileserver
-- cannot starve the others. Replicas created at the same time are spread over the following hour.
--
-- `trued repo scrub` sets scrubbed_at to 0, which sorts those replicas first.
WITH RECURSIVE turns (fileserver_id, turn, since, until) AS (
  SELECT id, 0, CAST(-1 AS BIGINT), CAST(-1 AS BIGINT) FROM fileservers WHERE health = 'online'
  UNION ALL
  SELECT t.fileserver_id, t.turn + 1, t.until,
         (SELECT COALESCE(r.scrubbed_at, r.state_since + r.repository_id % 3600000) FROM replicas r
           WHERE r.fileserver_id = t.fileserver_id AND r.in_sync AND r.state IN ('live', 'leaving')
             AND COALESCE(r.scrubbed_at, r.state_since + r.repository_id % 3600000) > t.until
             AND COALESCE(r.scrubbed_at, r.state_since + r.repository_id % 3600000) < :now - :age
           ORDER BY COALESCE(r.scrubbed_at, r.state_since + r.repository_id % 3600000) LIMIT 1
          OFFSET (SELECT CASE WHEN :most > count(*) THEN :most / count(*) - 1 ELSE 0 END
                    FROM fileservers WHERE health = 'online'))
    FROM turns t WHERE t.until IS NOT NULL
), taken AS (
  SELECT * FROM turns WHERE sign(turn) = 1 AND turn BETWEEN 1 AND :most
   LIMIT (SELECT 2 * count(*) FROM fileservers WHERE health = 'online')
)
SELECT r.repository_id, r.fileserver_id, CASE r.scrubbed_at WHEN 0 THEN 100 ELSE 20 END AS priority,
       CASE r.scrubbed_at WHEN 0 THEN 'scrub requested' ELSE 'scrub overdue' END AS reason, r.bytes, r.scrubbed_at
  FROM taken t CROSS JOIN replicas r
 WHERE r.fileserver_id = t.fileserver_id AND r.in_sync AND r.state IN ('live', 'leaving')
   AND COALESCE(r.scrubbed_at, r.state_since + r.repository_id % 3600000) > t.since
   AND COALESCE(r.scrubbed_at, r.state_since + r.repository_id % 3600000) <= COALESCE(t.until, :now - :age - 1)
 ORDER BY t.turn, COALESCE(r.scrubbed_at, r.state_since + r.repository_id % 3600000)
 LIMIT :most;
