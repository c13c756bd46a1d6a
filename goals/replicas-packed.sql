-- goal:       replicas-packed
-- summary:    Every replica has few packs and loose objects, and large replicas have a bitmap and a commit-graph.
-- subject:    replica
-- repair:     repack
-- timeout:    30s
-- population: replicas
-- breaker:    none
-- param:      packs = 20
-- param:      loose = 2000
-- param:      size = 64MiB
-- param:      rest = 10m
-- param:      max_packs = 100
-- param:      min_rest = 30s
-- param:      most = 20000
-- recheck:    SELECT 1 FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id WHERE r.repository_id = :repository_id AND r.fileserver_id = :fileserver_id AND r.in_sync AND r.state = 'live' AND f.health = 'online' AND (r.loose > :loose OR (r.bytes > :size AND NOT r.indexed) OR (r.packs > :packs AND (SELECT h.id FROM attempt_history h WHERE h.repository_id = r.repository_id AND h.finished_at > :now - :rest AND h.destination_id = r.fileserver_id AND h.step = 'repack' AND h.outcome = 'succeeded' AND (r.packs <= :max_packs OR h.finished_at + 4 * COALESCE(h.finished_at - h.started_at, 0) > :now - :min_rest) LIMIT 1) IS NULL))
--
-- Cloning a repository that has many packs, or a large one without a bitmap, can take a minute of
-- CPU time instead of seconds.
--
-- The first condition matches a partial index exactly, so well-packed replicas cost nothing to
-- check. The parameters can only raise the thresholds. Replicas below 20 packs, 2,000 loose objects
-- and 64 MiB are not in the index and are never returned.
--
-- A busy repository exceeds :packs again before the next evaluation. Without the :rest interval it
-- would be repacked continuously and every repack would appear ineffective. Above :max_packs the
-- interval shrinks to :min_rest plus four times the duration of the last repack, which bounds both
-- the pack count and the share of time spent repacking.
--
-- Fileserver health is checked with NOT IN. With a join, PostgreSQL expected few replicas and
-- scanned all fileservers for each one.
SELECT r.repository_id, r.fileserver_id, 30 AS priority,
       CASE WHEN r.packs > :packs THEN 'in ' || CAST(r.packs AS TEXT) || ' packs'
            WHEN r.loose > :loose THEN 'with ' || CAST(r.loose AS TEXT) || ' loose objects'
            ELSE 'without a bitmap or a commit-graph' END AS reason,
       r.bytes, r.packs, r.loose
  FROM replicas r
 WHERE (r.packs > 20 OR r.loose > 2000 OR (r.bytes > 67108864 AND NOT r.indexed))
   AND (r.loose > :loose OR (r.bytes > :size AND NOT r.indexed)
        OR (r.packs > :packs
            AND (SELECT h.id FROM attempt_history h
                  WHERE h.repository_id = r.repository_id AND h.finished_at > :now - :rest
                    AND h.destination_id = r.fileserver_id AND h.step = 'repack' AND h.outcome = 'succeeded'
                    AND (r.packs <= :max_packs OR h.finished_at + 4 * COALESCE(h.finished_at - h.started_at, 0) > :now - :min_rest)
                  LIMIT 1) IS NULL))
   AND r.in_sync AND r.state = 'live'
   AND r.fileserver_id NOT IN (SELECT id FROM fileservers WHERE health <> 'online')
 ORDER BY r.repository_id, r.fileserver_id
 LIMIT :most;
