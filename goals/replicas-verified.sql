-- summary:  Every replica was verified against its disk within the last :age.
-- repair:   verify
-- breaker:  none
-- batch:    30000 shared by fileserver_id order by last_verified
-- severity: routine
-- param:    age = 7d
--
-- Out-of-sync replicas are left to replicas-match, and replicas with drift to inventory-matches.
-- The batch must exceed the number of replicas that become due between two evaluations, which is
-- 23,000 in a fleet of 114 million replicas.
SELECT repository_id, fileserver_id, 50 AS priority, verified_at, last_verified,
       CASE WHEN verified_at IS NULL THEN 'never verified' ELSE 'verification overdue' END AS reason
  FROM replica_details
 WHERE last_verified < :now - :age AND in_sync AND state = 'live' AND online AND drift IS NULL;
