-- goal:       headroom-remains
-- summary:    If any one rack fails, the other racks have enough free space for its data.
-- subject:    fileserver
-- population: fileservers
-- severity:   high
-- param:      fill = 90%
--
-- When a rack fails, its data is re-replicated to the other racks. If they are full, repositories
-- stay under-replicated until disks are added, so the shortage must be reported in advance.
--
-- Every rack is checked, because losing a nearly empty rack also removes its free space. The goal
-- returns all fileservers of each rack whose data would not fit elsewhere. Move data off those
-- fileservers, or add disks to any other rack.
--
-- Free space is calculated as in placement, on serving, reachable, countable fileservers up to
-- :fill of each disk. Keep :fill equal to `fleet.max_utilization`. Fileservers that are evacuating
-- or past the grace period are already being re-replicated, so they neither need nor provide space.
-- A fleet with a single rack always meets this goal.
SELECT f.id AS fileserver_id,
       'other racks have free space for ' || CAST(CAST(100 * (a.room - m.room) / m.held AS BIGINT) AS TEXT)
         || '% of the data in rack ' || k.name AS reason,
       CAST(m.held AS BIGINT) AS rack_bytes, CAST(a.room - m.room AS BIGINT) AS free_elsewhere, f.disk_used
  FROM fileservers f
  JOIN racks k ON k.id = f.rack_id
  JOIN (SELECT rack_id, sum(disk_used) AS held,
               sum(CASE WHEN intent <> 'serve' OR health = 'offline' OR weight = 0 OR disk_used >= capacity * :fill THEN 0
                        WHEN disk_free < capacity * :fill - disk_used THEN disk_free
                        ELSE CAST(capacity * :fill AS BIGINT) - disk_used END) AS room
          FROM fileservers WHERE counts_for_replication GROUP BY rack_id) m ON m.rack_id = f.rack_id
 CROSS JOIN
       (SELECT count(DISTINCT rack_id) AS racks,
               sum(CASE WHEN intent <> 'serve' OR health = 'offline' OR weight = 0 OR disk_used >= capacity * :fill THEN 0
                        WHEN disk_free < capacity * :fill - disk_used THEN disk_free
                        ELSE CAST(capacity * :fill AS BIGINT) - disk_used END) AS room
          FROM fileservers WHERE counts_for_replication) a
 WHERE f.counts_for_replication AND a.racks > 1 AND m.held > a.room - m.room;
