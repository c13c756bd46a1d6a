-- goal:       replicas-scrubbed
-- summary:    Every object of every replica was checked in the last :age.
-- subject:    replica
-- repair:     scrub
-- timeout:    30s
-- population: replicas
-- brake:      none
-- param:      age = 30d
-- param:      most = 20000
-- recheck:    SELECT 1 FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id WHERE r.repository_id = :repository_id AND r.fileserver_id = :fileserver_id AND r.in_sync AND r.state IN ('live', 'leaving') AND f.health = 'online' AND COALESCE(r.scrubbed_at, r.state_since) < :now - :age
--
-- A flipped bit is invisible to references and to a walk along them: only reading every
-- object finds it. A copy that was never scrubbed counts from when it was made, for it
-- was hashed and walked whole then; so a new fleet is not read through on its first day.
--
-- At most 20,000 at once: with a hundred million replicas a month's due ones must not become
-- one evaluation's findings. Fileservers take turns as in replicas-verified: a slow one, whose
-- copies wait longest, keeps no other from being scrubbed. Copies that were made at one moment
-- are spread over the hour after it.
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
       CASE r.scrubbed_at WHEN 0 THEN 'scrub requested' ELSE 'not scrubbed lately' END AS reason, r.bytes, r.scrubbed_at
  FROM taken t CROSS JOIN replicas r
 WHERE r.fileserver_id = t.fileserver_id AND r.in_sync AND r.state IN ('live', 'leaving')
   AND COALESCE(r.scrubbed_at, r.state_since + r.repository_id % 3600000) > t.since
   AND COALESCE(r.scrubbed_at, r.state_since + r.repository_id % 3600000) <= COALESCE(t.until, :now - :age - 1)
 ORDER BY t.turn, COALESCE(r.scrubbed_at, r.state_since + r.repository_id % 3600000)
 LIMIT :most;
