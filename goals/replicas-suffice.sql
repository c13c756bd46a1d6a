-- goal:       replicas-suffice
-- summary:    Every repository has as many countable replicas as it ought to have.
-- subject:    repository
-- repair:     re-replicate
-- timeout:    60s
-- population: repositories
-- scope:      suspects
-- param:      patience = 1h
-- recheck:    SELECT 1 FROM repositories p WHERE p.id = :repository_id AND p.removed_at IS NULL AND p.wanted > (SELECT count(*) FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id WHERE r.repository_id = p.id AND r.state = 'live' AND f.counts AND (r.in_sync OR r.out_of_sync_since IS NULL OR r.out_of_sync_since > :now - :patience))
--
-- A replica counts while it is live on a fileserver that counts: not one that is
-- evacuating, and not one that was away for longer than the grace. One that has been out
-- of sync for over an hour counts as missing: resyncing it evidently does not help.
--
-- The fewest good copies come first. With none there is nothing to copy from: such a
-- repository comes last, so that it does not stand in the way of those that can be helped.
--
-- The join is written out and a CASE is summed: SQLite would materialize the view
-- countable_replicas under an outer join.
--
-- The second part is the same question for suspects that have one replica amiss and nothing
-- else, as nearly all of a lost fileserver's have. They say themselves where it is: no row of
-- theirs is read, and these lie all over the tables. Both parts must say the same of a
-- repository, or its finding is written anew whenever the audit passes: so neither has `bytes`.
SELECT p.id AS repository_id,
       CASE sum(CASE WHEN r.state IN ('live', 'leaving') AND r.in_sync AND f.health = 'online' AND f.empty_since IS NULL
                     THEN 1 ELSE 0 END)
            WHEN 0 THEN 50 WHEN 1 THEN 800 WHEN 2 THEN 600 ELSE 400 END AS priority,
       CAST(sum(CASE WHEN r.state = 'live' AND f.counts AND (r.in_sync OR r.out_of_sync_since IS NULL
                               OR r.out_of_sync_since > :now - :patience) THEN 1 ELSE 0 END) AS TEXT)
         || ' of ' || CAST(p.wanted AS TEXT) || CASE p.wanted WHEN 1 THEN ' copy' ELSE ' copies' END AS reason,
       p.wanted,
       sum(CASE WHEN r.state = 'live' AND f.counts AND (r.in_sync OR r.out_of_sync_since IS NULL
                       OR r.out_of_sync_since > :now - :patience) THEN 1 ELSE 0 END) AS countable
  FROM repositories p
  LEFT JOIN replicas r ON r.repository_id = p.id
  LEFT JOIN fileservers f ON f.id = r.fileserver_id
 WHERE p.removed_at IS NULL AND p.id IN (SELECT repository_id FROM suspect WHERE amiss_on IS NULL)
 GROUP BY p.id, p.wanted
HAVING sum(CASE WHEN r.state = 'live' AND f.counts AND (r.in_sync OR r.out_of_sync_since IS NULL
                      OR r.out_of_sync_since > :now - :patience) THEN 1 ELSE 0 END) < p.wanted
UNION ALL
SELECT s.repository_id,
       CASE WHEN s.wanted > 3 OR (NOT f.counts AND f.health = 'online' AND f.empty_since IS NULL) THEN 400 ELSE 600 END,
       CAST(s.wanted - 1 AS TEXT) || ' of ' || CAST(s.wanted AS TEXT) || ' copies', s.wanted, s.wanted - 1
  FROM suspect s JOIN fileservers f ON f.id = s.amiss_on
 WHERE s.replica_count = s.wanted
   AND (NOT f.counts OR EXISTS (SELECT 1 FROM replicas r WHERE r.repository_id = s.repository_id
                                   AND NOT r.in_sync AND r.out_of_sync_since <= :now - :patience));
