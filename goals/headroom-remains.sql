-- summary:  If any one zone or rack fails, the others have enough free space for its data.
-- severity: HEADROOM_LOW
--
-- Returns all fileservers of each zone whose data would not fit elsewhere, or of each such rack if
-- there is only one zone. Move data off those fileservers, or add disks elsewhere.
WITH space AS (
  SELECT domain, sum(effective_used) AS domain_bytes, count(*) OVER () AS domains,
         sum(CASE WHEN intent <> 'serve' OR health = 'offline' OR weight = 0 THEN 0
                  WHEN effective_used >= capacity * max_utilization THEN 0
                  WHEN effective_used + disk_free < capacity * max_utilization THEN disk_free
                  ELSE CAST(capacity * max_utilization AS BIGINT) - effective_used END) AS free
    FROM fleet_status, fileserver_status JOIN failure_domains USING (fileserver_id)
   WHERE counts_for_replication
   GROUP BY domain)
SELECT fileserver_id, level, domain, domain_bytes, free_elsewhere, disk_used,
       'other ' || level || 's have room for ' || CAST(100 * free_elsewhere / domain_bytes AS INT)
           || '% of the data in ' || level || ' ' || domain AS reason
  FROM fileserver_status JOIN failure_domains USING (fileserver_id)
  JOIN (SELECT *, sum(free) OVER () - free AS free_elsewhere FROM space) AS headroom USING (domain)
 WHERE counts_for_replication AND domain_bytes > free_elsewhere AND domains > 1;
