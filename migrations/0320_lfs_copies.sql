-- lfs_store is now the fleet's choice: NULL for off, 'fileservers', or the URL of an external
-- store. A database gets its fleet after its migrations, so only a new one starts with LFS on.
UPDATE fleet_settings SET lfs_store = 'fileservers' WHERE NOT EXISTS (SELECT 1 FROM fleet);

-- The external store from which the objects are moving, or have moved, to the fileservers.
ALTER TABLE fleet_settings ADD COLUMN lfs_former_store TEXT;

-- Whether the object lives with the replicas, and no longer in an external store.
ALTER TABLE lfs_objects ADD COLUMN replicated BOOLEAN NOT NULL DEFAULT FALSE;

-- The replicas that lack an intact copy of an LFS object. Any other replica counts as having one.
CREATE TABLE lfs_missing_copies (
    repository_id BIGINT NOT NULL,  -- repository
    oid           TEXT NOT NULL,    -- object
    fileserver_id BIGINT NOT NULL,  -- fileserver
    since         BIGINT NOT NULL,  -- when the copy was first missed
    PRIMARY KEY (repository_id, oid, fileserver_id),
    FOREIGN KEY (repository_id, fileserver_id) REFERENCES replicas (repository_id, fileserver_id) ON DELETE CASCADE
) /* WITHOUT ROWID */;

--- The view is empty while LFS is off.
---
--- - `oid`, `bytes`: the object's SHA-256 hash and size
--- - `state`: `intact`, `missing` or `corrupt` (in an external store), `lost` (no intact copy, not
---   even in a backup), `purging` (copies may remain) or `purged`
--- - `checked_at`: when the state was established, or 0 while a scrub is requested
--- - `removed`: whether the repository was removed
--- - `replicated`: whether the object lives with the replicas, and not in an external store
CREATE OR REPLACE VIEW lfs_details AS
  SELECT o.repository_id, o.oid, o.bytes, o.state, o.checked_at,
         (SELECT p.removed_at FROM repositories p WHERE p.id = o.repository_id) IS NOT NULL AS removed,
         o.replicated
    FROM lfs_objects o
   WHERE EXISTS (SELECT 1 FROM fleet_settings WHERE lfs_store IS NOT NULL);

--- One row for each replica that lacks an intact copy of an object. Lost objects are not listed.
---
--- - `oid`, `bytes`: the object's SHA-256 hash and size
--- - `since`: when the copy was first missed
--- - `online`: whether the fileserver is online, with the storage root that it should have
CREATE VIEW lfs_gaps AS
  SELECT g.repository_id, g.fileserver_id, g.oid, g.bytes, g.since,
         g.fileserver_id NOT IN (SELECT id FROM fileservers
                                  WHERE health <> 'online' OR empty_since IS NOT NULL) AS online
    FROM (SELECT m.repository_id, m.fileserver_id, m.oid, m.since,
                 (SELECT o.bytes FROM lfs_objects o
                   WHERE o.repository_id = m.repository_id AND o.oid = m.oid
                     AND o.state || '' = 'intact' AND o.replicated) AS bytes,
                 (SELECT r.state FROM replicas r
                   WHERE r.repository_id = m.repository_id AND r.fileserver_id = m.fileserver_id) AS state
            FROM lfs_missing_copies m) AS g
   WHERE g.bytes IS NOT NULL AND g.state IN ('live', 'leaving');

--- The objects that are yet to be moved from an external store to the fileservers.
---
--- - `oid`, `bytes`: the object's SHA-256 hash and size
CREATE VIEW lfs_unmoved AS
  SELECT o.repository_id, o.oid, o.bytes
    FROM fleet_settings s
   CROSS JOIN lfs_objects o
   WHERE s.lfs_store = 'fileservers' AND NOT o.replicated AND o.state <> 'purged';

--- Lists only repositories with LFS objects, removed ones included. The view is empty unless the
--- fleet keeps its objects on the fileservers.
---
--- - `bytes`: what each replica stores besides its Git data. Objects that forks share count for each
CREATE VIEW lfs_sizes AS
  SELECT id AS repository_id, lfs_bytes AS bytes
    FROM repositories
   WHERE lfs_bytes > 0 AND EXISTS (SELECT 1 FROM fleet_settings WHERE lfs_store = 'fileservers');

-- Bytes in transit per fileserver, which disk_used does not reflect yet:
--   arriving  transfers that are queued or running
--   landed    new copies that finished since the last heartbeat
--   leaving   replicas being moved or removed, plus quarantine if whole_disk is set, or else
--             replicas quarantined since the last heartbeat
-- A resync may transfer a whole repository but mostly adds little, so it is arriving without raising
-- the utilization.
-- inodes_in and inodes_out estimate the same in inodes, at Inodes::PER_REPLICA for each replica.
-- A base leaves only with the last replica that links it. LFS objects count in full for each replica.
-- Correlated subqueries force index lookups regardless of planner estimates.
CREATE OR REPLACE VIEW fileserver_flows AS
  SELECT f.id AS fileserver_id, CAST(COALESCE(sum(m.arriving), 0) AS BIGINT) AS arriving,
         CAST(COALESCE(sum(m.landed), 0) AS BIGINT) AS landed, CAST(COALESCE(sum(m.leaving), 0) AS BIGINT) AS leaving,
         CAST(COALESCE(sum(m.replicas_in * per_replica.inodes), 0) AS BIGINT) AS inodes_in,
         CAST(COALESCE(sum(m.replicas_out * per_replica.inodes), 0) AS BIGINT) AS inodes_out,
         CAST(f.disk_used + COALESCE(sum(m.arriving * m.replicas_in + COALESCE(m.landed, 0) - m.leaving), 0)
              AS DOUBLE PRECISION)
           / NULLIF(f.capacity, 0) AS byte_utilization,
         CAST(f.inodes_used + COALESCE(sum((m.replicas_in - m.replicas_out) * per_replica.inodes), 0)
              AS DOUBLE PRECISION)
           / NULLIF(f.inodes_total, 0) AS inode_utilization
    FROM fileservers f
    LEFT JOIN (SELECT a.destination_id AS fileserver_id, a.bytes AS arriving, 0 AS landed, 0 AS leaving,
                      CASE WHEN s.places_copy THEN 1 ELSE 0 END AS replicas_in, 0 AS replicas_out
                 FROM attempts a
                 JOIN steps s ON s.name = a.step
                WHERE s.transfers_data
               UNION ALL
               SELECT g.id, 0, (SELECT sum(h.bytes) FROM attempt_history h
                                 WHERE h.destination_id = g.id AND h.finished_at > g.seen_at - 3000
                                   AND h.finished_at > (SELECT now FROM clock) - 120000
                                   AND h.outcome = 'succeeded'
                                   AND h.step IN (SELECT name FROM steps WHERE places_copy)), 0,
                      (SELECT count(*) FROM attempt_history h
                        WHERE h.destination_id = g.id AND h.finished_at > g.seen_at - 3000
                          AND h.finished_at > (SELECT now FROM clock) - 120000
                          AND h.outcome = 'succeeded'
                          AND h.step IN (SELECT name FROM steps WHERE places_copy)), 0
                 FROM fileservers g
               UNION ALL
               SELECT (SELECT d.fileserver_id FROM findings d WHERE d.id = a.finding_id), 0, 0,
                      COALESCE((SELECT r.bytes - COALESCE((SELECT r.shared_bytes FROM fileserver_bases b
                                                            WHERE b.base_id = r.base_id
                                                              AND b.fileserver_id = r.fileserver_id AND b.links > 1), 0)
                                       + COALESCE((SELECT l.bytes FROM lfs_sizes l
                                                    WHERE l.repository_id = r.repository_id), 0)
                                  FROM replicas r
                                 WHERE r.repository_id = a.repository_id AND r.base_id IS NOT NULL
                                   AND r.fileserver_id = (SELECT d.fileserver_id FROM findings d
                                                           WHERE d.id = a.finding_id)), a.bytes), 0, 1
                 FROM attempts a
                WHERE a.step IN (SELECT name FROM steps WHERE adds_replica AND drops_replica)
               UNION ALL
               SELECT gone.fileserver_id, 0, 0,
                      gone.own_bytes + COALESCE((SELECT b.bytes FROM fileserver_bases b
                                                  WHERE b.base_id = gone.base_id AND b.fileserver_id = gone.fileserver_id
                                                    AND b.links = gone.links), 0), 0, gone.links
                 FROM (SELECT fileserver_id, base_id, count(*) AS links,
                              sum(bytes - shared_bytes
                                  + COALESCE((SELECT l.bytes FROM lfs_sizes l
                                               WHERE l.repository_id = r.repository_id), 0)) AS own_bytes
                         FROM replicas r
                        WHERE state IN ('leaving', 'removing')
                        GROUP BY fileserver_id, base_id) AS gone
               UNION ALL
               SELECT q.fileserver_id, 0, 0, sum(q.bytes), 0, count(*)
                 FROM fileservers g
                 JOIN quarantine q ON q.fileserver_id = g.id
                WHERE g.whole_disk
                GROUP BY q.fileserver_id
               UNION ALL
               SELECT q.fileserver_id, 0, 0, q.bytes, 0, 1
                 FROM quarantine q
                WHERE q.since > (SELECT now FROM clock) - 120000
                  AND q.since > (SELECT g.seen_at FROM fileservers g
                                  WHERE g.id = q.fileserver_id AND NOT g.whole_disk)
              ) m ON m.fileserver_id = f.id
   CROSS JOIN (SELECT 32 AS inodes) AS per_replica
   GROUP BY f.id;

-- The zones in which one more replica would leave a repository with better diversity after the trim.
-- improves is 'zones' or 'racks'. A repository with a forbidden replica has no row, because the
-- rule's move comes first.
--
-- The trim takes from the most crowded zone, so the replicas that stay fill the zones level by level.
-- A new replica evens the zones if the replicas up to its own level fall short of the factor. It adds
-- a rack if the same holds below its level, counted in racks, and it can displace a replica that
-- shares a rack from a zone that reaches its level.
--
-- Forbidden replicas are counted, because PostgreSQL may answer NOT EXISTS by hashing all replicas.
--- - `improves`: `zones` or `racks`
--- - `utilization`: used fraction of the emptiest allowed, eligible fileserver with the new
---   replica. 0 if the replica is being created, and NULL if there is no such fileserver
CREATE OR REPLACE VIEW spread_options AS
  SELECT p.id AS repository_id, a.improves, NULLIF(z.zone, '') AS zone,
         (SELECT min(CASE COALESCE((SELECT r.state FROM replicas r
                                     WHERE r.repository_id = p.id AND r.fileserver_id = f.id), 'none')
                       WHEN 'creating' THEN 0
                       WHEN 'none' THEN CASE WHEN f.disk_free <= p.bytes THEN NULL
                                             WHEN f.percent_full > 100 * (f.disk_used + p.bytes) / f.capacity
                                             THEN CAST(f.inodes_used AS DOUBLE PRECISION) / f.inodes_total
                                             ELSE CAST(f.disk_used + p.bytes AS DOUBLE PRECISION) / f.capacity END
                     END)
            FROM fileservers f
           WHERE f.accepts_replicas
             AND f.rack_id IN (SELECT k.id FROM racks k WHERE COALESCE(k.zone, '') = z.zone)
             AND (a.improves = 'zones'
                  OR f.rack_id NOT IN (SELECT c.rack_id FROM countable_replicas c WHERE c.repository_id = p.id))
             AND (p.restriction_id = 0
                  OR COALESCE((SELECT min(CASE WHEN v.allowed THEN 1 ELSE 0 END) = 1
                                 FROM restriction_verdicts v
                                WHERE v.restriction_id = p.restriction_id AND v.fileserver_id = f.id),
                              NOT EXISTS (SELECT 1 FROM restriction_verdicts v
                                           WHERE v.restriction_id = p.restriction_id)))) AS utilization
    FROM (SELECT o.id, o.restriction_id, o.replication_factor,
                 o.bytes + COALESCE((SELECT l.bytes FROM lfs_sizes l WHERE l.repository_id = o.id), 0) AS bytes
            FROM repositories o) AS p
   CROSS JOIN (SELECT 'zones' AS improves UNION ALL SELECT 'racks') AS a
   CROSS JOIN (SELECT DISTINCT COALESCE(zone, '') AS zone FROM racks
                WHERE id IN (SELECT rack_id FROM fileservers WHERE accepts_replicas)) AS z
   WHERE (p.restriction_id = 0
          OR (SELECT count(*) FROM countable_replicas c
               CROSS JOIN restriction_verdicts v
               WHERE c.repository_id = p.id AND v.restriction_id = p.restriction_id
                 AND v.fileserver_id = c.fileserver_id AND NOT v.allowed) = 0)
     AND (SELECT sum(CASE WHEN t.replicas < l.level THEN t.replicas ELSE l.level END) < p.replication_factor
                 AND (a.improves = 'zones'
                      OR count(*) FILTER (WHERE t.replicas > t.racks AND t.replicas > l.level) > 0)
            FROM (SELECT count(*) AS replicas, count(DISTINCT c.rack_id) AS racks
                    FROM countable_replicas c
                   WHERE c.repository_id = p.id
                   GROUP BY c.zone) AS t
           CROSS JOIN (SELECT CASE a.improves WHEN 'zones' THEN count(*) + 1
                                              ELSE count(DISTINCT c.rack_id) END AS level
                         FROM countable_replicas c
                        WHERE c.repository_id = p.id AND COALESCE(c.zone, '') = z.zone) AS l);
