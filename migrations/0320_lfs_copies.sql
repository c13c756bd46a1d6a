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
--- - `online`: whether the fileserver is online
CREATE VIEW lfs_gaps AS
  SELECT g.repository_id, g.fileserver_id, g.oid, g.bytes, g.since,
         g.fileserver_id NOT IN (SELECT id FROM fileservers WHERE health <> 'online') AS online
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
