-- goal:       disks-balance
-- summary:    The fullest disk and the emptiest that could take something of it are within ten points of each other.
-- subject:    replica
-- repair:     rebalance
-- timeout:    30s
-- brake:      none
-- severity:   low
-- param:      start = 10%
-- param:      stop = 7%
-- param:      lately = 10m
-- param:      quiet = 1d
-- param:      sources = 16
-- param:      window = 1000
-- param:      batch = 200
-- recheck:    WITH level AS MATERIALIZED (SELECT f.id, f.rack_id, f.capacity, 1.0 * (f.disk_used + w.arriving + w.landed - w.leaving + CASE WHEN f.id = :fileserver_id THEN COALESCE(a.bytes, 0) ELSE 0 END - CASE WHEN f.id = a.destination_id THEN a.bytes ELSE 0 END) / f.capacity AS fill FROM fileservers f JOIN fileserver_flows w ON w.fileserver_id = f.id LEFT JOIN attempts a ON a.repository_id = :repository_id AND a.step = 'move' WHERE f.counts AND f.intent = 'serve' AND f.health = 'online' AND f.empty_since IS NULL AND f.capacity > 0 AND f.weight > 0) SELECT 1 FROM level f JOIN replicas r ON r.fileserver_id = f.id JOIN repositories p ON p.id = r.repository_id WHERE f.id = :fileserver_id AND r.repository_id = :repository_id AND (f.fill - (SELECT min(fill) FROM level) > :start OR (f.fill - (SELECT min(fill) FROM level) >= :stop AND (EXISTS (SELECT 1 FROM findings WHERE goal = 'disks-balance') OR EXISTS (SELECT 1 FROM evaluations v WHERE v.began_at > :now - :lately AND v.goal || '' = 'disks-balance' AND v.findings > 0)))) AND r.state = 'live' AND r.in_sync AND p.removed_at IS NULL AND (SELECT count(*) FROM replicas o WHERE o.repository_id = p.id AND o.state = 'live' AND o.in_sync) = p.wanted AND p.bytes < f.capacity * CASE WHEN f.fill > (SELECT sum(fill * capacity) / sum(capacity) FROM level) THEN f.fill - (SELECT sum(fill * capacity) / sum(capacity) FROM level) + :stop ELSE f.fill - (SELECT min(fill) FROM level) END AND NOT EXISTS (SELECT 1 FROM attempt_history h WHERE h.repository_id = r.repository_id AND h.destination_id = r.fileserver_id AND h.step = 'move' AND h.outcome = 'succeeded' AND h.finished_at > :now - :quiet) AND EXISTS (SELECT 1 FROM level g WHERE g.fill + 1.0 * p.bytes / g.capacity < f.fill - :stop / 2 AND NOT EXISTS (SELECT 1 FROM replicas o WHERE o.repository_id = p.id AND o.fileserver_id = g.id AND o.state <> 'creating') AND (SELECT count(*) FROM replicas o JOIN fileservers h ON h.id = o.fileserver_id WHERE o.repository_id = p.id AND o.fileserver_id <> f.id AND h.counts AND o.state = 'live' AND h.rack_id = g.rack_id) <= (SELECT count(*) FROM replicas o JOIN fileservers h ON h.id = o.fileserver_id WHERE o.repository_id = p.id AND o.fileserver_id <> f.id AND h.counts AND o.state = 'live' AND h.rack_id = f.rack_id))
--
-- Compares fileservers, a few hundred rows. Of :sources of them it looks at about :window
-- replicas each, from a point that moves once an hour, and returns at most :batch of those
-- that may move: enough to be worked on until the next evaluation, never more than would bring
-- the disk down to the mean of all (or, where racks keep one below that too full for its own, a
-- quarter of the way to the emptiest). The largest go first, while there is room for them: a
-- new disk that was filled with small ones has none for a repository of a tenth of its size.
--
-- The :sources are the fullest of each rack, then the second of each, and so on: where there are
-- as many racks as copies, a new disk takes from its own rack alone, whose disks may be the
-- emptiest of all but that one.
--
-- What is under way counts: copies that arrive, that no longer count and are about to go, or
-- that are being moved. Without that, every evaluation would move the same bytes once more.
--
-- It begins above :start and goes on until below :stop, so that it does not begin again at
-- once; what disks say is a little more than what copies are said to take, so :stop is a point
-- less than what is promised. That it is in the middle shows in its own open findings, or in those of an evaluation
-- :lately: for a moment all that may move may be on its way, or be counted where it was and where it is, and to end
-- there would leave disks anywhere below :start. (|| '' has evaluations be found by their time, which are few.) A
-- replica that was moved stays for :quiet. Whatever has an attempt is returned until that ends:
-- half a copy helps nobody.
--
-- A replica may move where a disk is emptier by half of :stop with it and not much above what
-- all come to (what moved stays for :quiet, so nobody may take too much), does not have the
-- repository, and stands in a rack with no more of its copies than the one that is left. All
-- come to the mean, but for racks that are full with one copy of everything, and below it:
-- the others share the rest.
-- fill_below (whole hundredths of a percent, so one more: a plan must find every place that
-- is found here) binds the plan to that. Where nothing may move,
-- nothing is said, however far apart the disks are: more racks would help, no repair can.
--
-- The repository of each replica is asked for by itself. As a join, PostgreSQL believed that few have as many
-- copies as they want, and began by reading all 38 million.
WITH level AS MATERIALIZED (
  SELECT f.id, f.rack_id, f.capacity, 1.0 * (f.disk_used + w.arriving + w.landed - w.leaving) / f.capacity AS fill
    FROM fileservers f JOIN fileserver_flows w ON w.fileserver_id = f.id
   WHERE f.counts AND f.intent = 'serve' AND f.health = 'online' AND f.empty_since IS NULL AND f.capacity > 0 AND f.weight > 0
), sums AS MATERIALIZED (
  SELECT t.held, t.room, t.emptiest, t.held / t.room AS mean,
         t.held * (SELECT value FROM counters WHERE name = 'repositories')
                / (SELECT NULLIF(value, 0) FROM counters WHERE name = 'replicas') AS one_copy
    FROM (SELECT sum(fill * capacity) AS held, sum(capacity) AS room, min(fill) AS emptiest FROM level) t
), even AS MATERIALIZED (
  SELECT s.emptiest, s.mean,
         CASE WHEN count(*) * s.one_copy > 0.99 * s.held
              THEN (s.held - sum(CASE WHEN r.room * s.mean > 1.02 * s.one_copy THEN s.one_copy ELSE 0 END))
                   / (s.room - sum(CASE WHEN r.room * s.mean > 1.02 * s.one_copy THEN r.room ELSE 0 END))
              ELSE s.mean END + :stop / 4 AS most
    FROM sums s CROSS JOIN (SELECT sum(capacity) AS room FROM level GROUP BY rack_id) r
   GROUP BY s.held, s.room, s.emptiest, s.mean, s.one_copy
), full_ones AS MATERIALIZED (
  SELECT l.id, l.rack_id, l.capacity, l.fill, e.emptiest,
         CASE WHEN l.fill - :stop / 2 <= e.most THEN l.fill - :stop / 2
              WHEN l.fill - 2 * :stop > e.most THEN l.fill - 2 * :stop
              ELSE e.most END AS below,
         l.capacity * CASE WHEN l.fill > e.mean THEN l.fill - e.mean ELSE (l.fill - e.emptiest) / 4 END AS gives,
         l.capacity * CASE WHEN l.fill > e.mean THEN l.fill - e.mean + :stop ELSE l.fill - e.emptiest END AS largest
    FROM level l CROSS JOIN even e
   WHERE l.fill - e.emptiest > :start
      OR (l.fill - e.emptiest >= :stop
          AND (EXISTS (SELECT 1 FROM findings WHERE goal = 'disks-balance')
               OR EXISTS (SELECT 1 FROM evaluations v
                           WHERE v.began_at > :now - :lately AND v.goal || '' = 'disks-balance' AND v.findings > 0)))
   ORDER BY row_number() OVER (PARTITION BY l.rack_id ORDER BY l.fill DESC, l.id), l.fill DESC, l.id
   LIMIT :sources
), point AS MATERIALIZED (
  SELECT m.ids, m.width, (:now / 3600000 * m.width) % m.ids AS low
    FROM (SELECT i.ids, CASE WHEN i.replicas * i.ids <= :window * i.fileservers * i.ids THEN i.ids
                             WHEN :window * i.fileservers * i.ids / i.replicas < i.ids
                             THEN :window * i.fileservers * i.ids / i.replicas ELSE i.ids END AS width
            FROM (SELECT (SELECT max(id) FROM repositories) + 1 AS ids,
                         (SELECT value FROM counters WHERE name = 'replicas') AS replicas,
                         (SELECT value FROM counters WHERE name = 'fileservers') AS fileservers) i) m
), looked_at AS MATERIALIZED (
  SELECT r.repository_id, r.fileserver_id,
         (SELECT p.bytes FROM repositories p
           WHERE p.id = r.repository_id AND p.removed_at IS NULL AND p.replica_count = p.wanted
             AND NOT EXISTS (SELECT 1 FROM replicas o
                              WHERE o.repository_id = p.id AND (o.state <> 'live' OR NOT o.in_sync))) AS bytes
    FROM full_ones f
    CROSS JOIN point t
    CROSS JOIN (SELECT 0 AS round UNION ALL SELECT 1) s
    JOIN replicas r ON r.fileserver_id = f.id AND r.repository_id >= t.low - s.round * t.ids
                   AND r.repository_id < t.low + t.width - s.round * t.ids
), movable AS (
  SELECT c.repository_id, c.fileserver_id, f.fill, f.emptiest, f.below, f.gives, c.bytes,
         row_number() OVER (PARTITION BY c.fileserver_id ORDER BY c.bytes DESC, c.repository_id) AS place,
         sum(c.bytes) OVER (PARTITION BY c.fileserver_id ORDER BY c.bytes DESC, c.repository_id) AS so_far
    FROM looked_at c JOIN full_ones f ON f.id = c.fileserver_id
   WHERE c.bytes < f.largest
     AND NOT EXISTS (SELECT 1 FROM attempts a WHERE a.repository_id = c.repository_id AND a.goal = 'disks-balance')
     AND NOT EXISTS (SELECT 1 FROM attempt_history h
                      WHERE h.repository_id = c.repository_id AND h.destination_id = c.fileserver_id AND h.step = 'move'
                        AND h.outcome = 'succeeded' AND h.finished_at > :now - :quiet)
     AND EXISTS (SELECT 1 FROM level g
                  WHERE g.fill + 1.0 * c.bytes / g.capacity < f.below
                    AND NOT EXISTS (SELECT 1 FROM replicas o WHERE o.repository_id = c.repository_id AND o.fileserver_id = g.id)
                    AND (SELECT count(*) FROM replicas o JOIN fileservers h ON h.id = o.fileserver_id
                          WHERE o.repository_id = c.repository_id AND o.fileserver_id <> f.id AND h.counts AND h.rack_id = g.rack_id)
                     <= (SELECT count(*) FROM replicas o JOIN fileservers h ON h.id = o.fileserver_id
                          WHERE o.repository_id = c.repository_id AND o.fileserver_id <> f.id AND h.counts AND h.rack_id = f.rack_id))
)
SELECT repository_id, fileserver_id, 20 AS priority,
       CAST(CAST(100 * fill AS BIGINT) AS TEXT) || '% full, the emptiest ' || CAST(CAST(100 * emptiest AS BIGINT) AS TEXT) || '%' AS reason,
       bytes, CAST(10000 * below AS BIGINT) + 1 AS fill_below
  FROM movable
 WHERE place <= :batch
   AND so_far - bytes < gives
UNION ALL
SELECT d.repository_id, d.fileserver_id, 20, d.reason, a.bytes, NULL
  FROM attempts a JOIN findings d ON d.id = a.finding_id
 WHERE a.goal = 'disks-balance' AND d.repository_id IS NOT NULL AND d.fileserver_id IS NOT NULL;
