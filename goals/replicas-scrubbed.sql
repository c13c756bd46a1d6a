-- summary:  Every object in every replica was checked within the last :age.
-- repair:   scrub
-- triggers: requested
-- breaker:  none
-- batch:    20000 shared by fileserver_id order by last_scrubbed
-- severity: routine
-- param:    age = 30d
--
-- Only reading every object detects a flipped bit. A new replica was fully checked when it was
-- created. `trued repo scrub` requests a scrub by setting scrubbed_at to 0.
SELECT repository_id, fileserver_id, bytes, scrubbed_at, last_scrubbed,
       CASE scrubbed_at WHEN 0 THEN 100 ELSE 20 END AS priority,
       CASE scrubbed_at WHEN 0 THEN 'scrub requested' ELSE 'scrub overdue' END AS reason
  FROM replica_details
 WHERE last_scrubbed < :now - :age AND in_sync AND state IN ('live', 'leaving') AND online;
