-- Most suspects have one replica that is amiss and nothing else: all those of a fileserver that is away. Goals about last
-- copies, racks and spare ones have nothing to find there, and need not read their rows to see that.
--
-- Whether it wants three replicas or more, has as many in as many racks, all live, and just one of them is out of sync or on
-- a fileserver that is not online or does not count. Never so in the audit's slice, nor after drift.
ALTER TABLE suspect ADD COLUMN slight BOOLEAN NOT NULL DEFAULT FALSE;

-- Those for which one replica is much.
CREATE INDEX repositories_few_wanted ON repositories (id) WHERE wanted < 3;

-- The same set as before, still of indexes alone. What weighs 2 is never slight, and no more are two things at once.
CREATE OR REPLACE VIEW suspects AS
  SELECT s.repository_id,
         sum(s.weight) = 1
           AND NOT EXISTS (SELECT 1 FROM repositories WHERE id = s.repository_id AND wanted < 3) AS slight
    FROM (SELECT id AS repository_id, 2 AS weight FROM repositories WHERE miscounted
          UNION ALL SELECT id, 2 FROM repositories WHERE crowded
          UNION ALL SELECT repository_id, 1 FROM replicas WHERE NOT in_sync
          UNION ALL SELECT repository_id, 2 FROM replicas WHERE state <> 'live'
          UNION ALL SELECT r.repository_id, 1 FROM fileservers f CROSS JOIN replicas r
                     WHERE r.fileserver_id = f.id AND (NOT f.counts OR f.health <> 'online')) AS s
   GROUP BY s.repository_id;
