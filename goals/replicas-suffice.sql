-- goal:       replicas-suffice
-- summary:    Every repository has enough countable replicas to meet its replication factor.
-- subject:    repository
-- repair:     re-replicate
-- timeout:    60s
-- population: repositories
-- scope:      candidates
-- param:      patience = 1h
-- recheck:    SELECT 1 FROM repositories p WHERE p.id = :repository_id AND p.removed_at IS NULL AND p.replication_factor > (SELECT count(*) FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id WHERE r.repository_id = p.id AND r.state = 'live' AND f.counts_for_replication AND (r.in_sync OR r.out_of_sync_since IS NULL OR r.out_of_sync_since > :now - :patience))
--
-- A replica is countable if it is live and its fileserver is neither evacuating nor offline beyond
-- the grace period. A replica that has been out of sync for longer than :patience counts as
-- missing, because resync has evidently failed.
--
-- Repositories with the fewest healthy replicas have the highest priority. Those with none have no
-- source to copy from, so they come last and do not delay the others.
--
-- The query uses an explicit join and sums a CASE because SQLite would materialize the
-- countable_replicas view under an outer join.
--
-- The second SELECT is a fast path for candidates with exactly one faulty replica, which is the
-- usual case after a fileserver fails. The candidate row names the faulty fileserver, which avoids
-- random reads of repositories and replicas. Both branches must return identical rows for a
-- repository, or the background scan would rewrite its finding on every pass. For that reason
-- neither returns `bytes`.
--
-- The CLI parses the reason "N of M replicas" to suggest a remedy.
SELECT p.id AS repository_id,
       CASE sum(CASE WHEN r.state IN ('live', 'leaving') AND r.in_sync AND f.health = 'online' AND f.empty_since IS NULL
                     THEN 1 ELSE 0 END)
            WHEN 0 THEN 50 WHEN 1 THEN 800 WHEN 2 THEN 600 ELSE 400 END AS priority,
       CAST(sum(CASE WHEN r.state = 'live' AND f.counts_for_replication AND (r.in_sync OR r.out_of_sync_since IS NULL
                               OR r.out_of_sync_since > :now - :patience) THEN 1 ELSE 0 END) AS TEXT)
         || ' of ' || CAST(p.replication_factor AS TEXT) || CASE p.replication_factor WHEN 1 THEN ' replica' ELSE ' replicas' END AS reason,
       p.replication_factor,
       sum(CASE WHEN r.state = 'live' AND f.counts_for_replication AND (r.in_sync OR r.out_of_sync_since IS NULL
                       OR r.out_of_sync_since > :now - :patience) THEN 1 ELSE 0 END) AS countable
  FROM repositories p
  LEFT JOIN replicas r ON r.repository_id = p.id
  LEFT JOIN fileservers f ON f.id = r.fileserver_id
 WHERE p.removed_at IS NULL AND p.id IN (SELECT repository_id FROM candidates WHERE faulty_fileserver_id IS NULL)
 GROUP BY p.id, p.replication_factor
HAVING sum(CASE WHEN r.state = 'live' AND f.counts_for_replication AND (r.in_sync OR r.out_of_sync_since IS NULL
                      OR r.out_of_sync_since > :now - :patience) THEN 1 ELSE 0 END) < p.replication_factor
UNION ALL
SELECT s.repository_id,
       CASE WHEN s.replication_factor > 3 OR (NOT f.counts_for_replication AND f.health = 'online' AND f.empty_since IS NULL) THEN 400 ELSE 600 END,
       CAST(s.replication_factor - 1 AS TEXT) || ' of ' || CAST(s.replication_factor AS TEXT) || ' replicas', s.replication_factor, s.replication_factor - 1
  FROM candidates s JOIN fileservers f ON f.id = s.faulty_fileserver_id
 WHERE s.replica_count = s.replication_factor
   AND (NOT f.counts_for_replication OR EXISTS (SELECT 1 FROM replicas r WHERE r.repository_id = s.repository_id
                                   AND NOT r.in_sync AND r.out_of_sync_since <= :now - :patience));
