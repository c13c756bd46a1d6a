-- goal:       replicas-packed
-- summary:    No replica is scattered over many packs or loose objects, and large ones have a bitmap and a commit-graph.
-- subject:    replica
-- repair:     repack
-- timeout:    30s
-- population: replicas
-- brake:      none
-- param:      packs = 20
-- param:      loose = 2000
-- param:      size = 64MiB
-- param:      rest = 10m
-- param:      max_packs = 100
-- param:      min_rest = 30s
-- param:      most = 20000
-- recheck:    SELECT 1 FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id WHERE r.repository_id = :repository_id AND r.fileserver_id = :fileserver_id AND r.in_sync AND r.state = 'live' AND f.health = 'online' AND (r.loose > :loose OR (r.bytes > :size AND NOT r.indexed) OR (r.packs > :packs AND (SELECT h.id FROM attempt_history h WHERE h.repository_id = r.repository_id AND h.finished_at > :now - :rest AND h.destination_id = r.fileserver_id AND h.step = 'repack' AND h.outcome = 'succeeded' AND (r.packs <= :max_packs OR h.finished_at + 4 * COALESCE(h.finished_at - h.started_at, 0) > :now - :min_rest) LIMIT 1) IS NULL))
--
-- A clone of a repository in many packs, or of a large one without a bitmap, costs a
-- minute of a processor that it could have in seconds.
--
-- The condition is that of a partial index, word for word, so what is well packed costs
-- nothing. The params may ask for more of it: below 20 packs, 2,000 loose objects and
-- 64 MiB the index knows of nothing, and nothing is returned.
--
-- A busy repository has too many packs again before the next evaluation. Without a rest it
-- would be packed all the time, and each packing would look as if it had not helped.
-- Above :max_packs the rest shrinks to :min_rest plus four times the duration of the last
-- repack, which bounds both the pack count and the share of time spent repacking.
--
-- As a join, PostgreSQL went through all fileservers for each copy: it expects few copies.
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
