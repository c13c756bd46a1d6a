-- goal:       disks-balance
-- summary:    Disk utilization differs by at most ten percentage points wherever replicas can move.
-- subject:    replica
-- repair:     rebalance
-- timeout:    30s
-- breaker:    none
-- severity:   low
-- param:      start = 10%
-- param:      stop = 7%
-- param:      lately = 10m
-- param:      quiet = 1d
-- param:      sources = 16
-- param:      window = 1000
-- param:      batch = 200
-- recheck:    WITH level AS MATERIALIZED (SELECT f.id, f.rack_id, f.capacity, 1.0 * (f.disk_used + w.arriving + w.landed - w.leaving + CASE WHEN f.id = :fileserver_id THEN COALESCE(a.bytes, 0) ELSE 0 END - CASE WHEN f.id = a.destination_id THEN a.bytes ELSE 0 END) / f.capacity AS fill FROM fileservers f JOIN fileserver_flows w ON w.fileserver_id = f.id LEFT JOIN attempts a ON a.repository_id = :repository_id AND a.step = 'move' WHERE f.counts_for_replication AND f.intent = 'serve' AND f.health = 'online' AND f.empty_since IS NULL AND f.capacity > 0 AND f.weight > 0) SELECT 1 FROM level f JOIN replicas r ON r.fileserver_id = f.id JOIN repositories p ON p.id = r.repository_id WHERE f.id = :fileserver_id AND r.repository_id = :repository_id AND (f.fill - (SELECT min(fill) FROM level) > :start OR (f.fill - (SELECT min(fill) FROM level) >= :stop AND (EXISTS (SELECT 1 FROM findings WHERE goal = 'disks-balance') OR EXISTS (SELECT 1 FROM evaluations v WHERE v.started_at > :now - :lately AND v.goal || '' = 'disks-balance' AND v.findings > 0)))) AND r.state = 'live' AND r.in_sync AND p.removed_at IS NULL AND (SELECT count(*) FROM replicas o WHERE o.repository_id = p.id AND o.state = 'live' AND o.in_sync) = p.replication_factor AND p.bytes < f.capacity * CASE WHEN f.fill > (SELECT sum(fill * capacity) / sum(capacity) FROM level) THEN f.fill - (SELECT sum(fill * capacity) / sum(capacity) FROM level) + :stop ELSE f.fill - (SELECT min(fill) FROM level) END AND NOT EXISTS (SELECT 1 FROM attempt_history h WHERE h.repository_id = r.repository_id AND h.destination_id = r.fileserver_id AND h.step = 'move' AND h.outcome = 'succeeded' AND h.finished_at > :now - :quiet) AND EXISTS (SELECT 1 FROM level g WHERE g.fill + 1.0 * p.bytes / g.capacity < f.fill - :stop / 2 AND NOT EXISTS (SELECT 1 FROM replicas o WHERE o.repository_id = p.id AND o.fileserver_id = g.id AND o.state <> 'creating') AND (SELECT count(*) FROM replicas o JOIN fileservers h ON h.id = o.fileserver_id WHERE o.repository_id = p.id AND o.fileserver_id <> f.id AND h.counts_for_replication AND o.state = 'live' AND h.rack_id = g.rack_id) <= (SELECT count(*) FROM replicas o JOIN fileservers h ON h.id = o.fileserver_id WHERE o.repository_id = p.id AND o.fileserver_id <> f.id AND h.counts_for_replication AND o.state = 'live' AND h.rack_id = f.rack_id))
--
-- The query compares fileservers, which is a few hundred rows. On each of :sources fileservers it
-- samples about :window replicas, from an offset that advances every hour, and returns at most
-- :batch movable ones. That is enough work until the next evaluation. It never returns more than is
-- needed to bring the disk down to the fleet mean. If rack constraints leave an overfull disk below
-- the mean, the limit is a quarter of the gap to the emptiest disk. Large replicas move first,
-- because a new disk that has been filled with small ones has no space left for them.
--
-- The sources are the fullest fileserver of each rack, then the second fullest, and so on. When the
-- number of racks equals the replication factor, a new disk can only receive replicas from its own
-- rack, even if the other racks are fuller.
--
-- Utilization includes transfers in progress and replicas that are about to be removed. Otherwise
-- every evaluation would move the same bytes again.
--
-- Rebalancing starts when the spread exceeds :start and continues until it is below :stop, so that
-- it does not restart immediately. :stop has one point of margin because reported disk usage is
-- slightly higher than the sum of replica sizes. Rebalancing counts as in progress if this goal has
-- open findings or had any within :lately. The second condition covers moments when all movable
-- replicas are in transit or counted twice; stopping then would leave the spread anywhere below
-- :start. (The `|| ''` makes the planner look up evaluations by time.) A moved replica stays in
-- place for :quiet. A replica with a live attempt is returned until the attempt ends, so that its
-- transfer is not cancelled.
--
-- A destination must not already store the repository, and its rack must not have more of the other
-- replicas than the source rack. After the move it must still be emptier than the source by half of
-- :stop, and not far above the target utilization, because it keeps the replica for :quiet. The
-- target is the fleet mean. Racks that stay below the mean with one replica of every repository are
-- excluded, and the other racks share the remaining data.
--
-- The `fill_below` column passes this limit to the planner in hundredths of a percent. It is
-- rounded up so that the planner accepts every destination that this query accepts. If no replica
-- can move, the goal returns nothing regardless of the spread, because only more racks would help.
--
-- Each replica's repository is read in a subquery. With a join, PostgreSQL underestimated the
-- number of fully replicated repositories and scanned all 38 million.
WITH level AS MATERIALIZED (
  SELECT f.id, f.rack_id, f.capacity, 1.0 * (f.disk_used + w.arriving + w.landed - w.leaving) / f.capacity AS fill
    FROM fileservers f JOIN fileserver_flows w ON w.fileserver_id = f.id
   WHERE f.counts_for_replication AND f.intent = 'serve' AND f.health = 'online' AND f.empty_since IS NULL AND f.capacity > 0 AND f.weight > 0
), sums AS MATERIALIZED (
  SELECT t.held, t.room, t.emptiest, t.held / t.room AS mean,
         t.held * (SELECT value FROM counters WHERE name = 'repositories')
                / (SELECT NULLIF(value, 0) FROM counters WHERE name = 'replicas') AS replica_bytes
    FROM (SELECT sum(fill * capacity) AS held, sum(capacity) AS room, min(fill) AS emptiest FROM level) t
), even AS MATERIALIZED (
  SELECT s.emptiest, s.mean,
         CASE WHEN count(*) * s.replica_bytes > 0.99 * s.held
              THEN (s.held - sum(CASE WHEN r.room * s.mean > 1.02 * s.replica_bytes THEN s.replica_bytes ELSE 0 END))
                   / (s.room - sum(CASE WHEN r.room * s.mean > 1.02 * s.replica_bytes THEN r.room ELSE 0 END))
              ELSE s.mean END + :stop / 4 AS most
    FROM sums s CROSS JOIN (SELECT sum(capacity) AS room FROM level GROUP BY rack_id) r
   GROUP BY s.held, s.room, s.emptiest, s.mean, s.replica_bytes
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
                           WHERE v.started_at > :now - :lately AND v.goal || '' = 'disks-balance' AND v.findings > 0)))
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
           WHERE p.id = r.repository_id AND p.removed_at IS NULL AND p.replica_count = p.replication_factor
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
                          WHERE o.repository_id = c.repository_id AND o.fileserver_id <> f.id AND h.counts_for_replication AND h.rack_id = g.rack_id)
                     <= (SELECT count(*) FROM replicas o JOIN fileservers h ON h.id = o.fileserver_id
                          WHERE o.repository_id = c.repository_id AND o.fileserver_id <> f.id AND h.counts_for_replication AND h.rack_id = f.rack_id))
)
SELECT repository_id, fileserver_id, 20 AS priority,
       CAST(CAST(100 * fill AS BIGINT) AS TEXT) || '% full; the emptiest disk is at ' || CAST(CAST(100 * emptiest AS BIGINT) AS TEXT) || '%' AS reason,
       bytes, CAST(10000 * below AS BIGINT) + 1 AS fill_below
  FROM movable
 WHERE place <= :batch
   AND so_far - bytes < gives
UNION ALL
SELECT d.repository_id, d.fileserver_id, 20, d.reason, a.bytes, NULL
  FROM attempts a JOIN findings d ON d.id = a.finding_id
 WHERE a.goal = 'disks-balance' AND d.repository_id IS NOT NULL AND d.fileserver_id IS NOT NULL;
