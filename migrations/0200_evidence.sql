-- What the controllers know about errors of the database's clock, as JSON.
ALTER TABLE fleet_settings ADD COLUMN clock_state TEXT NOT NULL DEFAULT '{}';

-- When the agent last reported another root directory than before, or NULL.
ALTER TABLE fileservers ADD COLUMN root_changed_at BIGINT;

-- When the TLS certificate that the component serves to clients expires, or NULL if it has none.
ALTER TABLE components ADD COLUMN certificate_expires_at BIGINT;
-- When the component last said so. After a rollback, its heartbeats no longer do.
ALTER TABLE components ADD COLUMN certificate_seen_at BIGINT;

-- The level and the codes that webhooks last heard of, separated by spaces.
ALTER TABLE fleet_settings ADD COLUMN announced_health TEXT NOT NULL DEFAULT 'HEALTH_OK';

--- - `owner`, `repositories`: the owner and the number of its repositories that are not removed
--- - `git_bytes`, `lfs_bytes`: the size of one replica of each, and of their LFS objects. A fork
---   counts only its own bytes
--- - `removed_bytes`: both sizes of its removed repositories, until they are purged
--- - `bytes`: the sum of those three
--- - `shared_bytes`: the size of the base of each fork, removed or not, which `bytes` leaves out
--- - `grown_bytes`, `grown_since`: net growth without `removed_bytes`, and the time from which it is
---   counted: the start of the UTC day before the owner's last change
CREATE OR REPLACE VIEW owner_usage AS
  SELECT o.owner, o.repositories, o.git_bytes, o.lfs_bytes, o.git_bytes + o.lfs_bytes AS bytes,
         o.shared_bytes, o.grown_bytes, o.grown_since, CAST(0 AS BIGINT) AS removed_bytes
    FROM owners o
    LEFT JOIN (SELECT owner FROM usage_changes
                UNION
               SELECT owner FROM repositories WHERE removed_at IS NOT NULL) c ON c.owner = o.owner
   WHERE c.owner IS NULL
   UNION ALL
  SELECT c.owner,
         c.repositories + COALESCE(o.repositories, 0),
         c.git_bytes + COALESCE(o.git_bytes, 0),
         c.lfs_bytes + COALESCE(o.lfs_bytes, 0),
         c.git_bytes + c.lfs_bytes + c.removed_bytes + COALESCE(o.git_bytes + o.lfs_bytes, 0),
         c.shared_bytes + COALESCE(o.shared_bytes, 0),
         c.git_bytes + c.lfs_bytes + COALESCE(o.grown_bytes, 0),
         COALESCE(o.grown_since, 0),
         c.removed_bytes
    FROM (SELECT owner, sum(repositories)::BIGINT AS repositories, sum(git_bytes)::BIGINT AS git_bytes,
                 sum(lfs_bytes)::BIGINT AS lfs_bytes, sum(shared_bytes)::BIGINT AS shared_bytes,
                 sum(removed)::BIGINT AS removed, sum(removed_bytes)::BIGINT AS removed_bytes
            FROM (SELECT owner, repositories, git_bytes, lfs_bytes, shared_bytes, 0 AS removed,
                         0 AS removed_bytes
                    FROM usage_changes
                   UNION ALL
                  -- These are not folded into owners, because controllers of 0.1.0 would drop them.
                  SELECT owner, 0, 0, 0, shared_bytes, 1, bytes - shared_bytes + lfs_bytes
                    FROM repositories
                   WHERE removed_at IS NOT NULL) parts
           GROUP BY owner) c
    LEFT JOIN owners o ON o.owner = c.owner
   WHERE c.repositories + COALESCE(o.repositories, 0) + c.removed > 0;

-- The controllers' fleet.max_utilization, in percent.
ALTER TABLE fleet_settings ADD COLUMN max_utilization BIGINT NOT NULL DEFAULT 90;

-- Set if the row records that a goal raised a replication factor, which costs no budget.
ALTER TABLE destructive_actions ADD COLUMN raised_to BIGINT;

-- Whether a router lets anonymous clients read. NULL until it has said so.
ALTER TABLE components ADD COLUMN anonymous_reads BOOLEAN;

-- How old the last pull may be before a read waits for another. NULL for no limit.
ALTER TABLE mirrors ADD COLUMN max_staleness_ms BIGINT;
-- Whether pulls obey the branch rules against rewriting and deletion.
ALTER TABLE mirrors ADD COLUMN protected BOOLEAN NOT NULL DEFAULT FALSE;
-- When an operator or a webhook last requested a pull.
ALTER TABLE mirrors ADD COLUMN requested_at BIGINT;
-- Since when readers have wanted a pull. It means nothing once pulled_at has reached it.
ALTER TABLE mirrors ADD COLUMN awaited_since BIGINT;
-- Whether an admin lets the next pull ignore the mirror's holds.
ALTER TABLE mirrors ADD COLUMN accepted BOOLEAN NOT NULL DEFAULT FALSE;

-- Where pulls have found that a mirror no longer is what its upstream has.
CREATE TABLE mirror_holds (
    repository_id BIGINT NOT NULL REFERENCES mirrors (repository_id) ON DELETE CASCADE,  -- mirror
    kind          TEXT NOT NULL,  -- rule, replaced or denied
    reason        TEXT NOT NULL,  -- what the pull found
    PRIMARY KEY (repository_id, kind)
);

-- Names whose repositories are mirrored on their first read, with the settings of those mirrors.
CREATE TABLE mirrored_prefixes (
    prefix           TEXT PRIMARY KEY,  -- in lower case; empty, or ends with a slash
    url              TEXT NOT NULL,     -- what replaces the prefix in an upstream's URL
    refs             TEXT NOT NULL,     -- as in mirrors
    interval_ms      BIGINT NOT NULL,   -- as in mirrors
    max_staleness_ms BIGINT,            -- as in mirrors
    protected        BOOLEAN NOT NULL,  -- as in mirrors
    credentials      TEXT               -- sealed with the recovery key
);

-- Names below a mirrored prefix that a client has just asked for, and that no repository has.
CREATE TABLE mirror_lookups (
    name          TEXT PRIMARY KEY,  -- in lower case
    requested_at  BIGINT NOT NULL,   -- request time
    answered_at   BIGINT,            -- when a worker had asked the upstream
    object_format TEXT,              -- the upstream's, if it has the repository
    error         TEXT               -- why the upstream did not say whether it has
);

-- The properties of repair steps, which `trued migrate` copies from the binary.
CREATE TABLE steps (
    name                TEXT PRIMARY KEY,
    transfers_data      BOOLEAN NOT NULL,   -- sends up to the attempt's bytes to its destination
    places_copy         BOOLEAN NOT NULL,   -- copies a repository, even a removed one, to a further fileserver
    adds_replica        BOOLEAN NOT NULL,   -- a move both adds and drops one
    drops_replica       BOOLEAN NOT NULL,
    sets_factor         BOOLEAN NOT NULL,
    purges_replica      BOOLEAN NOT NULL,   -- deletes its files for good
    outlives_repository BOOLEAN NOT NULL,   -- also runs after the repository was removed
    runs_program        BOOLEAN NOT NULL
);

-- Bytes in transit per fileserver, which disk_used does not reflect yet:
--   arriving  transfers that are queued or running
--   landed    new copies that finished since the last heartbeat
--   leaving   replicas being moved or removed, plus quarantine if whole_disk is set, or else
--             replicas quarantined since the last heartbeat
-- A resync may transfer a whole repository but mostly adds little, so it is arriving without raising
-- the utilization.
-- inodes_in and inodes_out estimate the same in inodes, at Inodes::PER_REPLICA for each replica.
-- A base leaves only with the last replica that links it.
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
                 FROM (SELECT fileserver_id, base_id, count(*) AS links, sum(bytes - shared_bytes) AS own_bytes
                         FROM replicas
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

-- == Views for the built-in goals and for the operator's ==

--- - `id`, `name`: IDs have gaps and are never reused. After removal, the name is `@ID`
--- - `removed_at`, `removed_name`: set on removal. Most goals need `removed_at IS NULL`
--- - `shared_bytes`, `lfs_bytes`: the part of `bytes` in a fork's base, and the size of the LFS
---   objects
--- - `version`, `record_version`: they rise with each change of its refs, and of its name, labels or
---   other settings
--- - `voter_count`: replicas that vote on a push, which needs more than half of them
--- - `backup_due_since`: as `due_since` in `due_backups`, or NULL if the backup is current
--- - `lfs_verified_at`: last comparison of its LFS objects with the stores. 0 while one is requested,
---   and NULL without objects
---
--- Other columns: `owner`, `parent_id`, `bytes`, `replication_factor`, `created_at`,
--- `last_pushed_at`, `last_read_at`, `last_used_at`.
-- Documents repositories.

--- Removed and purged repositories are listed until the store has recorded their removal.
---
--- - `due_since`: the first change since the last backup. 0 before the first backup, and negative
---   while one is requested
--- - `reason`: which of those applies, as text
---
--- Other columns: `repository_id`, `bytes`.
-- Documents due_backups.

--- - `max_utilization`: `fleet.max_utilization`, as a fraction
--- - `default_replication_factor`, `min_replication_factor`: as in `policy.toml`
--- - `backup_store_since`: when the backup store was last found emptied or replaced. NULL without one
--- - `lfs_suspect_since`: when the LFS store last changed or lost an object. NULL without one
CREATE VIEW fleet_status AS
  SELECT CAST(max_utilization AS DOUBLE PRECISION) / 100 AS max_utilization,
         default_replication_factor, min_replication_factor,
         CASE WHEN backup_store IS NOT NULL THEN backup_store_since END AS backup_store_since,
         CASE WHEN lfs_store IS NOT NULL THEN lfs_suspect_since END AS lfs_suspect_since
    FROM fleet_settings
   WHERE id = 1;

--- - `intent`: `serve`, `quiesce`, `evacuate` or `retire`
--- - `health`, `health_since`: `online`, `suspect` (one missed heartbeat) or `offline` (three)
--- - `counts_for_replication`: serving or quiesced, and neither offline beyond the grace period nor
---   with a failing disk
--- - `accepts_replicas`: serving, online, countable and not empty, with a weight and a capacity
---   above 0. Ignores free space
--- - `capacity`, `disk_used`, `disk_free`: usable, used and available bytes. `capacity` is 0 before
---   the first heartbeat
--- - `inodes_total`, `inodes_used`: usable and used inodes, or 0 if the file system has no limit
--- - `byte_utilization`, `inode_utilization`: used fractions once the transfers and removals in
---   progress have finished. NULL if the total is 0
--- - `utilization`: the higher of the two
--- - `disk_state`: `ok`, `nearly-full`, `full` or `failing`
--- - `load`, `processes`, `long_reads`: one-minute load average in thousandths, running git
---   processes, and reads running for over a minute
--- - `seen_at`, `self_test_error`: last heartbeat, and the failure that it reported
--- - `drain_since`, `drain_replicas`, `drain_left`: start of the evacuation, and the replicas then
---   and now
--- - `lost_at`: when it was declared lost
--- - `weight`: placement weight, in percent
--- - `effective_used`: `disk_used`, or the same share of `capacity` as the used inodes if that is more
--- - `agent_version_number`, `git_version_number`: the versions, to compare with a parameter such as
---   `v2.39`
CREATE OR REPLACE VIEW fileserver_status AS
  SELECT f.id AS fileserver_id, f.name AS fileserver, f.rack_id, k.name AS rack, k.zone,
         f.intent, f.health, f.health_since, f.counts_for_replication, f.accepts_replicas,
         f.capacity, f.disk_used, f.disk_free, f.disk_state,
         f.inodes_total, f.inodes_used, w.byte_utilization, w.inode_utilization,
         CASE WHEN w.inode_utilization > w.byte_utilization THEN w.inode_utilization
              ELSE w.byte_utilization END AS utilization,
         f.load, f.processes, f.long_reads, f.seen_at, f.self_test_error,
         f.drain_since, f.drain_replicas, f.drain_left, f.lost_at, f.agent_version, f.git_version,
         f.weight,
         CASE WHEN f.capacity * f.percent_full / 100 <= f.disk_used THEN f.disk_used
              ELSE f.capacity * f.percent_full / 100 END AS effective_used,
         f.agent_version_number, f.git_version_number
    FROM fileservers f
    JOIN racks k ON k.id = f.rack_id
    LEFT JOIN fileserver_flows w ON w.fileserver_id = f.id;

--- - `repository`, `owner`, `parent_id`: NULL if the repository was removed, as are its times
--- - `online`: whether the fileserver is online
--- - `drift`: `missing` or `changed` if the agent's inventory differs from the database, otherwise
---   NULL
--- - `last_verified`: `verified_at`, or a time in 1970 if the replica was never verified
--- - `last_scrubbed`: `scrubbed_at`, or up to an hour before the last state change if the replica
---   was never scrubbed
--- - `last_repacked`: `repacked_at`, or the last state change if the replica was never repacked
--- - `has_checksum`: false if the replica's refs are unknown or corrupt
--- - `attempt_goal`: the goal whose repair is queued or running on the repository, or NULL
--- - `attempt_removes`: whether that repair removes a replica without replacing it
---
--- `last_verified` and `last_scrubbed` are indexed per fileserver. For a fleet-wide age limit, use
--- `batch: N shared by fileserver_id order by last_scrubbed`. Do not share the batch if the goal
--- also filters by name or label, because each fileserver would repeat that search.
CREATE OR REPLACE VIEW replica_details AS
  SELECT r.repository_id, r.fileserver_id, p.name AS repository, p.owner, r.state, r.in_sync,
         r.bytes, r.packs, r.loose, r.unpacked_bytes, r.old_packs, r.indexed,
         r.verified_at, r.scrubbed_at,
         r.fileserver_id NOT IN (SELECT id FROM fileservers WHERE health <> 'online') AS online,
         COALESCE(r.verified_at, r.repository_id) AS last_verified,
         COALESCE(r.scrubbed_at, r.state_since - r.repository_id % 3600000) AS last_scrubbed,
         (SELECT i.found FROM inventory_drift i
           WHERE i.repository_id = r.repository_id AND i.fileserver_id = r.fileserver_id
             AND i.found <> 'untracked') AS drift,
         r.repacked_at, COALESCE(r.repacked_at, r.state_since) AS last_repacked,
         p.created_at, p.last_pushed_at, p.last_read_at, p.last_used_at,
         p.parent_id, r.base_id, r.shared_bytes,
         r.version, r.checksum IS NOT NULL AS has_checksum, r.state_since, r.out_of_sync_since,
         (SELECT min(a.goal) FROM attempts a WHERE a.repository_id = r.repository_id) AS attempt_goal,
         (SELECT count(*) FROM attempts a
           WHERE a.repository_id = r.repository_id
             AND a.step IN (SELECT name FROM steps WHERE drops_replica AND NOT adds_replica)) > 0 AS attempt_removes
    FROM replicas r
    LEFT JOIN repositories p ON p.id = r.repository_id AND p.removed_at IS NULL;

--- A chain is a full backup with the points that extend it.
---
--- - `chain_id`, `bytes`: a number that is higher for newer chains, and the size without LFS objects
--- - `backed_up_at`: time of its last point
--- - `verified_at`, `error`: last trial restore, or 0 if none has run or it failed, and why it failed
--- - `unverified_points`: points added since then
--- - `superseded_at`: when a new chain or the repository's removal superseded it, or NULL
--- - `expirable`: whether a newer chain is verified, or the repository is removed
CREATE VIEW backup_details AS
  SELECT c.repository_id, c.id AS chain_id, c.bytes, c.backed_up_at, c.verified_at, c.error,
         c.unverified_points, c.superseded_at,
         (SELECT e.id FROM expirable_backup_chains e WHERE e.id = c.id) IS NOT NULL AS expirable
    FROM backup_chains c;

--- The view is empty without an LFS store.
---
--- - `oid`, `bytes`: the object's SHA-256 hash and size
--- - `state`: `intact`, `missing`, `corrupt`, `lost` (damaged, and in no backup), `purging` (copies
---   may remain) or `purged`
--- - `checked_at`: when the state was established, or 0 while a scrub is requested
--- - `removed`: whether the repository was removed
CREATE VIEW lfs_details AS
  SELECT o.repository_id, o.oid, o.bytes, o.state, o.checked_at,
         (SELECT p.removed_at FROM repositories p WHERE p.id = o.repository_id) IS NOT NULL AS removed
    FROM lfs_objects o
   WHERE EXISTS (SELECT 1 FROM fleet_settings WHERE lfs_store IS NOT NULL);

--- Removed repositories are excluded.
---
--- - `url`, `mirrored_since`: the upstream, without credentials, and when mirroring began
--- - `due_at`: when the next pull is due. It stays in the past until a pull succeeds
--- - `pulled_at`, `error`: start of the last successful pull, and why a later one failed
--- - `refusal`: why a storage limit keeps the mirror from being pulled, or NULL
--- - `max_staleness_ms`: how old the last pull may be before a read waits for another, or NULL
--- - `awaited_since`: since when readers have wanted a pull that has not succeeded, or NULL
CREATE VIEW mirror_status AS
  SELECT m.repository_id, p.name AS repository, p.owner, m.url, m.created_at AS mirrored_since,
         m.due_at, m.pulled_at, m.error,
         (SELECT r.reason FROM repository_refusals r WHERE r.repository_id = p.id) AS refusal,
         m.max_staleness_ms,
         CASE WHEN m.awaited_since > COALESCE(m.pulled_at, 0) THEN m.awaited_since END AS awaited_since
    FROM mirrors m
    JOIN repositories p ON p.id = m.repository_id
   WHERE p.removed_at IS NULL;

--- - `kind`: `quarantined`, or `untracked` if the disk has a replica that the database lacks
--- - `since`, `online`: when it was quarantined or first seen, and whether its fileserver is online
--- - `path`, `bytes`, `reason`: its place in the quarantine, its size and why it is there. NULL if it
---   is untracked
--- - `is_oldest`: whether the fileserver has no older quarantined copy of the repository
--- - `repository`, `removed_at`: NULL if the database knows nothing of the repository
--- - `owner`: also NULL once the repository is purged
--- - `purged`, `abandoned_fork`: whether the repository is known to be gone for good, and whether
---   it was a fork that never completed
--- - `forbidden`: whether a strict rule forbids the fileserver for the repository
--- - `awaits_scrub`: whether a scrub of a healthy, online replica of the repository is requested
CREATE VIEW leftover_copies AS
  SELECT c.repository_id, c.fileserver_id, c.kind, c.since, c.path, c.bytes, c.reason,
         c.fileserver_id NOT IN (SELECT id FROM fileservers WHERE health <> 'online') AS online,
         c.path = (SELECT min(q.path) FROM quarantine q
                    WHERE q.repository_id = c.repository_id AND q.fileserver_id = c.fileserver_id) AS is_oldest,
         COALESCE((SELECT COALESCE(p.removed_name, p.name) FROM repositories p WHERE p.id = c.repository_id),
                  (SELECT t.name FROM tombstones t WHERE t.repository_id = c.repository_id)) AS repository,
         (SELECT p.owner FROM repositories p WHERE p.id = c.repository_id) AS owner,
         COALESCE((SELECT p.removed_at FROM repositories p WHERE p.id = c.repository_id),
                  (SELECT t.removed_at FROM tombstones t WHERE t.repository_id = c.repository_id)) AS removed_at,
         (SELECT t.removed_at FROM tombstones t WHERE t.repository_id = c.repository_id) IS NOT NULL
           AND (SELECT p.id FROM repositories p WHERE p.id = c.repository_id) IS NULL AS purged,
         (SELECT t.fork_source_id FROM tombstones t
           WHERE t.repository_id = c.repository_id) IS NOT NULL AS abandoned_fork,
         (SELECT count(*) FROM forbidden_placements x
           WHERE x.repository_id = c.repository_id AND x.fileserver_id = c.fileserver_id
             AND x.strict) > 0 AS forbidden,
         (SELECT count(*) FROM replicas r
           WHERE r.repository_id = c.repository_id AND r.scrubbed_at = 0 AND r.in_sync
             AND r.state IN ('live', 'leaving')
             AND r.fileserver_id NOT IN (SELECT id FROM fileservers
                                          WHERE health <> 'online')) > 0 AS awaits_scrub
    FROM (SELECT repository_id, fileserver_id, CAST('quarantined' AS TEXT) AS kind, since, path, bytes, reason
            FROM quarantine
           UNION ALL
          SELECT repository_id, fileserver_id, CAST('untracked' AS TEXT), since, CAST(NULL AS TEXT),
                 CAST(NULL AS BIGINT), CAST(NULL AS TEXT)
            FROM inventory_drift
           WHERE found = 'untracked') AS c;
