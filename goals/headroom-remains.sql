-- goal:       headroom-remains
-- summary:    If any one rack fails, the other racks have enough free space for its data.
-- subject:    fileserver
-- population: fileservers
-- severity:   high
-- health:     HEADROOM_LOW
-- reason:     other racks have free space for {percent}% of the data in rack {rack}
-- param:      max_utilization = 90%
--
-- Returns all fileservers of each rack whose data would not fit elsewhere. Move data off those
-- fileservers, or add disks to any other rack. Keep :max_utilization equal to
-- `fleet.max_utilization`.
WITH rack_space AS (
  SELECT rack_id, sum(disk_used) AS rack_bytes,
         sum(CASE WHEN intent <> 'serve' OR health = 'offline' OR weight = 0 THEN 0
                  WHEN disk_used >= capacity * :max_utilization THEN 0
                  WHEN disk_used + disk_free < capacity * :max_utilization THEN disk_free
                  ELSE CAST(capacity * :max_utilization AS BIGINT) - disk_used END) AS free
    FROM fileservers WHERE counts_for_replication GROUP BY rack_id
), headroom AS (
  SELECT a.rack_id, a.rack_bytes, sum(b.free) AS free_elsewhere
    FROM rack_space a JOIN rack_space b ON b.rack_id <> a.rack_id GROUP BY a.rack_id, a.rack_bytes
)
SELECT f.id AS fileserver_id, k.name AS rack, rack_bytes, free_elsewhere, f.disk_used,
       CAST(100 * free_elsewhere / rack_bytes AS BIGINT) AS percent
  FROM fileservers f JOIN racks k ON k.id = f.rack_id JOIN headroom h ON h.rack_id = f.rack_id
 WHERE f.counts_for_replication AND rack_bytes > free_elsewhere;
