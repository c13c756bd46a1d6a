-- summary:  If any one zone or rack fails, the others have enough free space for its data.
-- severity: HEADROOM_LOW
-- param:    max_utilization = 90%
--
-- Returns all fileservers of each zone whose data would not fit elsewhere, or of each such rack if
-- there is only one zone. Move data off those fileservers, or add disks elsewhere. Keep
-- :max_utilization equal to `fleet.max_utilization`.
WITH space AS (
  SELECT domain, sum(disk_used) AS domain_bytes, count(*) OVER () AS domains,
         sum(CASE WHEN intent <> 'serve' OR health = 'offline' OR weight = 0 THEN 0
                  WHEN disk_used >= capacity * :max_utilization THEN 0
                  WHEN disk_used + disk_free < capacity * :max_utilization THEN disk_free
                  ELSE CAST(capacity * :max_utilization AS BIGINT) - disk_used END) AS free
    FROM fileservers
    JOIN failure_domains ON fileserver_id = id
   WHERE counts_for_replication
   GROUP BY domain)
SELECT fileserver_id, level, domain, domain_bytes, free_elsewhere, disk_used,
       'other ' || level || 's have free space for '
           || CAST(100 * free_elsewhere / domain_bytes AS BIGINT)
           || '% of the data in ' || level || ' ' || domain AS reason
  FROM fileservers
  JOIN failure_domains ON fileserver_id = id
  JOIN (SELECT *, sum(free) OVER () - free AS free_elsewhere FROM space) AS headroom USING (domain)
 WHERE counts_for_replication AND domain_bytes > free_elsewhere AND domains > 1;
