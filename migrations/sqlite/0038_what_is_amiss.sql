-- A lost fileserver's repositories lie all over their tables: to read their rows took minutes where these were not in memory.
-- So a slight suspect says itself what there is to know of it. All three are NULL for any other.
ALTER TABLE suspect ADD COLUMN amiss_on BIGINT;
ALTER TABLE suspect ADD COLUMN wanted INTEGER;
ALTER TABLE suspect ADD COLUMN replica_count INTEGER;

-- The same set as before. It stays slight when the replica of a lost fileserver was replaced, in a rack of its own: the old
-- row is there until somebody retires that one, and no goal has anything to do about it before.
DROP VIEW suspects;
CREATE VIEW suspects AS
  SELECT repository_id, slight,
         CASE WHEN slight THEN fileserver_id END AS amiss_on,
         CASE WHEN slight THEN wanted END AS wanted,
         CASE WHEN slight THEN wanted + more END AS replica_count
    FROM (SELECT g.repository_id, g.fileserver_id, g.more, COALESCE(p.wanted, 3) AS wanted,
                 g.weight = 1 AND g.more <= g.lost AND COALESCE(p.wanted, 3) >= 3 AS slight
            FROM (SELECT repository_id, sum(weight) AS weight, max(fileserver_id) AS fileserver_id,
                         max(more) AS more, max(lost) AS lost
                    FROM (SELECT id AS repository_id, CAST(NULL AS BIGINT) AS fileserver_id, 1 AS more, 0 AS lost,
                                 CASE WHEN replica_count = wanted + 1 AND rack_count = replica_count THEN 0 ELSE 2 END AS weight
                            FROM repositories WHERE miscounted
                          UNION ALL SELECT id, NULL, 0, 0, 2 FROM repositories WHERE crowded
                          UNION ALL SELECT repository_id, fileserver_id, 0, 0, 1 FROM replicas WHERE NOT in_sync
                          UNION ALL SELECT repository_id, NULL, 0, 0, 2 FROM replicas WHERE state <> 'live'
                          UNION ALL SELECT r.repository_id, f.id, 0,
                                           CASE WHEN NOT f.counts AND f.intent IN ('serve', 'quiesce') THEN 1 ELSE 0 END, 1
                                      FROM fileservers f CROSS JOIN replicas r
                                     WHERE r.fileserver_id = f.id AND (NOT f.counts OR f.health <> 'online')) AS s
                   GROUP BY repository_id) AS g
            LEFT JOIN repositories p ON p.id = g.repository_id AND p.wanted <> 3) AS graded;

DROP INDEX repositories_few_wanted;
