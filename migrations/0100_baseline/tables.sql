-- The tables of the baseline schema, for both engines. See ../README.md for the dialect.
--
-- Timestamps are milliseconds since the Unix epoch. Sizes are bytes.
-- Versions below 100 belonged to a pre-release schema, which trued refuses to open.

-- == Fleet ==

-- The fleet's identity and checksum key (one row).
CREATE TABLE fleet (
    id              BIGINT PRIMARY KEY CHECK (id = 1),  -- always 1
    fleet_id        TEXT NOT NULL,                    -- identifies the fleet in grants and on fileserver disks
    checksum_key_id BIGINT NOT NULL,                  -- identifies the key and the checksum format
    checksum_key    BYTEA NOT NULL,                   -- 32 secret bytes
    recovery_key_id TEXT,                             -- names the recovery key that signs and seals
    created_at      BIGINT NOT NULL                   -- creation time
);

-- Fleet-wide settings (one row). Each revision copies the factors and routing rules from policy.toml.
CREATE TABLE fleet_settings (
    id                         BIGINT PRIMARY KEY CHECK (id = 1),  -- always 1
    backup_store               TEXT,                             -- the controllers' backup.url, or NULL if backups are disabled
    backup_store_since         BIGINT NOT NULL DEFAULT 0,        -- when the store was last found emptied or replaced
    backup_store_marker        BIGINT NOT NULL DEFAULT 0,        -- the identity marker that the store must have, or 0
    backup_store_mount         TEXT,                             -- mount point of the directory that got the marker
    lfs_store                  TEXT,                             -- the controllers' lfs.url, or NULL if LFS is disabled
    lfs_suspect_since          BIGINT NOT NULL DEFAULT 0,        -- when lfs_store last changed or lost an object
    min_replication_factor     BIGINT NOT NULL DEFAULT 2         -- lower factors are refused and reported
        CHECK (min_replication_factor BETWEEN 1 AND 3 AND min_replication_factor <= default_replication_factor),
    routing_rules              TEXT NOT NULL DEFAULT '',         -- the routing rules for reads
    recovery_hold              TEXT                              -- what a recovery waits for, or NULL
        CHECK (recovery_hold IN ('policy', 'restore', 'review')),
    former_locations           JSONB NOT NULL DEFAULT '[]',      -- zones and labels in the fleet that this one was restored from
    recovered_from             TEXT,                             -- the fleet whose description was last put into force
    superseded_through         BIGINT NOT NULL DEFAULT 0,        -- fleet descriptions up to this version may be overwritten
    description_versions       TEXT NOT NULL DEFAULT '[]',       -- so may these, which this database created; a JSON array
    description_digest         TEXT NOT NULL DEFAULT '',         -- identifies the content of the last of them
    default_replication_factor BIGINT NOT NULL                   -- for new repositories
        CHECK (default_replication_factor BETWEEN 1 AND 64)
);
INSERT INTO fleet_settings (id, default_replication_factor) VALUES (1, 3);

-- Named integers:
--   repository_id                        highest repository ID allocated
--   repository_id_origin                 repository IDs are milliseconds since this time (2025-01-01)
--   repositories, replicas, fileservers  row counts, maintained by triggers
--   owners                               rows in owners, maintained by triggers
--   replicas@<fileserver ID>             replicas per fileserver, maintained by triggers
--   scan_until, scan_at                  last ID and start time of the background scan's batch
--   scan_hurried_passes                  passes that the background scan runs without its usual pause
--   scan_drift                           discrepancies found by the background scan
--   population_corrections               row count corrections; invalidates older recounts
--   swept_revision                       last revision whose placement rules covered every repository
--   resign_through                       records up to this repository ID were signed by a previous key
--   event@<name>                         time of the last such goal event, maintained by triggers
--   bases_lock                           has no value; its row lock orders changes to fileserver_bases
-- A row count is the sum of its parts, so that concurrent transactions need not share a row.
CREATE TABLE counters (
    name  TEXT NOT NULL,              -- counter name
    value BIGINT NOT NULL,            -- current value of this part
    part  BIGINT NOT NULL DEFAULT 0,  -- tells the rows of one name apart
    PRIMARY KEY (name, part)
);
INSERT INTO counters (name, value) VALUES
    ('repository_id', 0), ('repository_id_origin', 1735689600000),
    ('repositories', 0), ('replicas', 0), ('fileservers', 0), ('owners', 0), ('bases_lock', 0),
    ('event@repository-changed', 0), ('event@replication-changed', 0), ('event@fileserver-changed', 0),
    ('scan_until', 0), ('scan_at', 0), ('scan_drift', 0),
    ('population_corrections', 0), ('swept_revision', 0), ('resign_through', 0);

-- Failure domains.
CREATE TABLE racks (
    id   BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- rack ID
    name TEXT NOT NULL UNIQUE,             -- rack name
    zone TEXT CHECK (zone <> '')           -- zone name. Racks without one form one unnamed zone
);

-- Storage servers, with the latest status reported by their agents. Each engine's file adds the
-- generated columns accepts_replicas, agent_version_number and git_version_number.
CREATE TABLE fileservers (
    id                     BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- fileserver ID
    name                   TEXT NOT NULL UNIQUE,             -- fileserver name
    rack_id                BIGINT NOT NULL REFERENCES racks (id),  -- rack
    url                    TEXT NOT NULL,                    -- agent base URL, without a trailing slash
    intent                 TEXT NOT NULL DEFAULT 'serve'     -- state requested by the operator
        CHECK (intent IN ('serve', 'quiesce', 'evacuate', 'retire')),
    health                 TEXT NOT NULL DEFAULT 'offline'   -- suspect after one missed heartbeat, offline after three
        CHECK (health IN ('online', 'suspect', 'offline')),
    health_since           BIGINT NOT NULL,                  -- time of the last health change
    -- accumulated downtime, so flapping does not reset the grace period
    offline_ms             BIGINT NOT NULL DEFAULT 0,
    -- serving or quiesced, within the grace period, and inventory compared after an outage
    counts_for_replication BOOLEAN NOT NULL DEFAULT FALSE,
    empty_since            BIGINT,                           -- since when the agent reports a root other than root_id
    start_id               TEXT,                             -- identifies the agent's current run
    compared_start_id      TEXT,                             -- agent run whose inventory was last compared
    root_id                TEXT,                             -- ID of the storage root that holds the replicas
    -- root ID last reported, adopted after the inventory is compared
    seen_root_id           TEXT,
    -- redeemed join token that accepts a new root, until any root is adopted
    disk_token             TEXT,
    capacity               BIGINT NOT NULL DEFAULT 0,        -- bytes the agent may use, 0 before its first heartbeat
    disk_used              BIGINT NOT NULL DEFAULT 0,        -- bytes used
    disk_free              BIGINT NOT NULL DEFAULT 0,        -- bytes available for new replicas
    inodes_total           BIGINT NOT NULL DEFAULT 0,        -- inodes the agent may use, 0 if there is no limit
    inodes_used            BIGINT NOT NULL DEFAULT 0,        -- inodes used
    percent_full           BIGINT                            -- used share of bytes or inodes, whichever is higher
        GENERATED ALWAYS AS (CASE WHEN capacity = 0 THEN 0
                                  WHEN 100 * inodes_used / NULLIF(inodes_total, 0) > 100 * disk_used / capacity
                                  THEN 100 * inodes_used / inodes_total
                                  ELSE 100 * disk_used / capacity END) STORED,
    disk_state             TEXT NOT NULL DEFAULT 'ok'        -- condition of the disk, as last reported
        CHECK (disk_state IN ('ok', 'nearly-full', 'full', 'failing')),
    load                   BIGINT NOT NULL DEFAULT 0,        -- one-minute load average, in thousandths
    processes              BIGINT NOT NULL DEFAULT 0,        -- running git processes
    long_reads             BIGINT NOT NULL DEFAULT 0,        -- reads running for over a minute
    weight                 BIGINT NOT NULL DEFAULT 100 CHECK (weight >= 0),  -- placement weight, in percent
    agent_version          TEXT,                             -- reported agent version
    root                   TEXT,                             -- path of the storage root
    git_version            TEXT,                             -- reported git version
    inventory_generation   BIGINT NOT NULL DEFAULT 0,        -- highest generation compared in compared_start_id
    first_scan_percent     BIGINT,                           -- progress of the agent's first scan, while unfinished
    self_test_error        TEXT,                             -- failure reported by the agent's self-test
    seen_at                BIGINT,                           -- time of the last heartbeat
    -- capacity and usage cover the whole disk, not only repositories
    whole_disk             BOOLEAN NOT NULL DEFAULT FALSE,
    drain_since            BIGINT,                           -- start of the evacuation
    drain_replicas         BIGINT,                           -- replica count at the start of the evacuation
    drain_left             BIGINT,                           -- replicas remaining at the last count
    drain_moved_at         BIGINT,                           -- when drain_left last changed, to detect a stall
    drain_reported         BIGINT,                           -- drain_since of the last evacuation reported as done
    -- when an operator declared the fileserver permanently lost
    lost_at                BIGINT,
    locks_removed          BIGINT NOT NULL DEFAULT 0,        -- stale git lock files removed by the agent
    bytes_per_second       BIGINT NOT NULL DEFAULT 0         -- the agent's limit on replica transfers, or 0
);

-- Labels that operators attach to fileservers, for goals to select on.
CREATE TABLE fileserver_labels (
    fileserver_id BIGINT NOT NULL REFERENCES fileservers (id) ON DELETE CASCADE,  -- fileserver
    key           TEXT NOT NULL,  -- label key
    value         TEXT NOT NULL,  -- label value, possibly empty
    PRIMARY KEY (fileserver_id, key)
) /* WITHOUT ROWID */;

-- Each router's view of fileserver reachability.
CREATE TABLE observations (
    observer      TEXT NOT NULL,                    -- reporting component
    rack_id       BIGINT NOT NULL,                  -- the observer's rack
    fileserver_id BIGINT NOT NULL REFERENCES fileservers (id),  -- observed fileserver
    verdict       TEXT NOT NULL CHECK (verdict IN ('online', 'offline')),  -- observed state
    at            BIGINT NOT NULL,                  -- observation time
    PRIMARY KEY (observer, fileserver_id)
);

-- Git traffic per minute and fileserver: every operation, and the heaviest repositories, users and
-- addresses.
CREATE TABLE traffic (
    minute        BIGINT NOT NULL,  -- start of the minute in which the requests ended
    fileserver_id BIGINT NOT NULL,  -- fileserver that served them
    dimension     TEXT NOT NULL,    -- `repository`, `user`, `address` or `operation`
    name          TEXT NOT NULL,    -- repository ID, user, address or operation
    bucket        BIGINT NOT NULL,  -- the agent's ID for these totals; a restart begins new ones
    repository_id BIGINT,           -- NULL unless `dimension` is `repository`
    requests      BIGINT NOT NULL,  -- number of requests
    cpu_ms        BIGINT NOT NULL,  -- CPU time of git
    bytes         BIGINT NOT NULL,  -- bytes sent and received
    wait_ms       BIGINT NOT NULL,  -- time in the admission queue
    cache_hits    BIGINT NOT NULL,  -- requests served from the fetch cache
    queued        BIGINT NOT NULL,  -- requests that were queued
    shed          BIGINT NOT NULL,  -- requests that were shed
    failed        BIGINT NOT NULL DEFAULT 0,  -- requests that git failed or rejected
    duration_ms   BIGINT NOT NULL DEFAULT 0,  -- total time of the requests, including the wait
    PRIMARY KEY (minute, fileserver_id, dimension, name, bucket)
) /* WITHOUT ROWID */;
CREATE INDEX traffic_by_repository ON traffic (repository_id, minute)
    WHERE repository_id IS NOT NULL;

-- Clients' requests per minute, summed over all routers. The row with latency_ms = 0 counts every
-- request. The other rows are a histogram of the requests that have a latency.
CREATE TABLE request_minutes (
    minute     BIGINT NOT NULL,  -- start of the minute
    kind       TEXT NOT NULL,    -- read or push
    latency_ms BIGINT NOT NULL,  -- upper bound of the bucket, or 0
    requests   BIGINT NOT NULL,  -- number of requests
    failed     BIGINT NOT NULL,  -- requests that failed through no fault of the client
    PRIMARY KEY (minute, kind, latency_ms)
) /* WITHOUT ROWID */;

-- The first heartbeat of each fileserver in each minute.
CREATE TABLE fileserver_minutes (
    fileserver_id BIGINT NOT NULL,  -- fileserver that responded
    minute        BIGINT NOT NULL,  -- start of the minute
    disk_used     BIGINT NOT NULL,  -- bytes used
    disk_free     BIGINT NOT NULL,  -- bytes available for new replicas
    load          BIGINT NOT NULL,  -- one-minute load average, in thousandths
    PRIMARY KEY (fileserver_id, minute)
) /* WITHOUT ROWID */;
CREATE INDEX fileserver_minutes_by_age ON fileserver_minutes (minute);

-- Permission to stop a fileserver. Later requests treat a leased fileserver as stopped.
CREATE TABLE maintenance_leases (
    fileserver_id BIGINT PRIMARY KEY REFERENCES fileservers (id),  -- fileserver that may stop
    until         BIGINT NOT NULL,                  -- expiry
    actor         TEXT NOT NULL,                    -- requester
    reason        TEXT,                             -- operator's reason
    holder        TEXT                              -- ID of the roll that renews it, if any
);

-- Leader election for controller loops.
CREATE TABLE leases (
    name   TEXT PRIMARY KEY,  -- loop name, or goal:<name>
    holder TEXT NOT NULL,     -- process ID, new at every start
    until  BIGINT NOT NULL    -- expiry
);

-- == Authentication and audit ==

-- Registered processes and their public keys.
CREATE TABLE components (
    id         TEXT PRIMARY KEY,  -- component ID (for an agent, the fileserver name)
    role       TEXT NOT NULL      -- determines which agent requests are authorized
        CHECK (role IN ('controller', 'worker', 'router', 'agent')),
    name       TEXT NOT NULL,     -- display name
    public_key BYTEA NOT NULL,    -- Ed25519, 32 bytes
    next_public_key BYTEA,  -- during a rotation, replaces public_key at its first use
    created_at BIGINT NOT NULL,   -- registration time
    started_at BIGINT,            -- start of the current run
    seen_at    BIGINT,            -- time of the last heartbeat
    version    TEXT,              -- version of trued at that time
    saturation TEXT,              -- the limit that last caused the rejection of a Git client
    saturated_at BIGINT,          -- when saturation was last reported
    failure    TEXT,              -- the requests that a router last reported as failing
    failing_at BIGINT,            -- time of that report
    key_error  TEXT,              -- why the last update of an agent's trusted keys failed
    key_error_at BIGINT,          -- time of that update
    lfs_store_error TEXT,         -- why it could not use the LFS store at its last heartbeat
    backup_store_error TEXT,      -- the same for the backup store
    redis_error TEXT,             -- the same for Redis
    recovery_key_error TEXT,      -- the same for the fleet's recovery key
    programs   JSONB,             -- a worker's programs: whether each name is harmless
    revoked_at BIGINT             -- when the key was revoked
);

-- Tokens of API clients, Git clients and joining components. Only hashes are stored.
CREATE TABLE tokens (
    kind       TEXT NOT NULL CHECK (kind IN ('api', 'git', 'join')),  -- where it is accepted
    name       TEXT NOT NULL,              -- for an API token, the actor in the audit log
    hash       BYTEA NOT NULL UNIQUE,      -- SHA-256 of the token
    scope      JSONB NOT NULL,             -- what it permits: a role, or a user and patterns
    uses       BIGINT NOT NULL DEFAULT 0,  -- components that have joined with it
    created_at BIGINT NOT NULL,            -- creation time
    created_by TEXT NOT NULL,              -- creator
    expires_at BIGINT,                     -- expiry, or NULL if valid until revoked
    used_at    BIGINT,                     -- last use, accurate to ten minutes
    revoked_at BIGINT,                     -- when the token was revoked
    PRIMARY KEY (kind, name)
);

-- Public keys of SSH clients.
CREATE TABLE ssh_keys (
    fingerprint TEXT PRIMARY KEY,  -- as printed by ssh-keygen -l: SHA256:...
    algorithm   TEXT NOT NULL,     -- key type, such as ssh-ed25519
    comment     TEXT NOT NULL,     -- comment in the public key file
    user_name   TEXT NOT NULL,     -- user recorded for pushes
    permissions JSONB NOT NULL,    -- read and write repository patterns
    created_at  BIGINT NOT NULL,   -- creation time
    created_by  TEXT NOT NULL,     -- creator
    expires_at  BIGINT,            -- expiry, or NULL if valid until removed
    used_at     BIGINT             -- last use, accurate to ten minutes
);

-- Random keys that all routers share.
CREATE TABLE secrets (
    name  TEXT PRIMARY KEY,  -- purpose of the key
    value BYTEA NOT NULL     -- 32 bytes
);

-- All branch rules. Agents keep a copy, from which a rebuild restores them.
CREATE TABLE branch_rules (
    id      BIGINT PRIMARY KEY CHECK (id = 1),  -- always 1
    version BIGINT NOT NULL,  -- grows with every change; 0 if no rule was ever set
    rules   TEXT NOT NULL     -- JSON array, sorted by name
);
INSERT INTO branch_rules (id, version, rules) VALUES (1, 0, '[]');

-- Web UI sessions. Expired rows are deleted at the next login.
CREATE TABLE sessions (
    hash       BYTEA PRIMARY KEY,                -- SHA-256 of the cookie value
    token_hash BYTEA NOT NULL REFERENCES tokens (hash) ON DELETE CASCADE,  -- token used to log in
    expires_at BIGINT NOT NULL                   -- expiry
);

-- The restricted PostgreSQL role that evaluates goals, maintained by `trued migrate`.
-- Without a row, goals run read-only as the main role. Unused on SQLite.
CREATE TABLE goals_role (
    id                BIGINT PRIMARY KEY CHECK (id = 1),  -- always 1
    role              TEXT NOT NULL,                    -- role name: trued_goals_<database OID>
    password          TEXT,                             -- NULL if the configuration supplies the URL
    checked_at        BIGINT NOT NULL,                  -- when the role's privileges were last verified
    excess_privileges JSONB NOT NULL                    -- descriptions of privileges beyond reading
);

-- Changes made by operators.
CREATE TABLE audit_log (
    id      BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- entry ID
    at      BIGINT NOT NULL,                  -- time of the change
    actor   TEXT NOT NULL,                    -- user or token name
    action  TEXT NOT NULL,                    -- for example fileserver.quiesce
    subject TEXT NOT NULL,                    -- name of the changed object
    reason  TEXT,                             -- operator's reason
    detail  JSONB                             -- old and new values
);
-- An expired or revoked API token is kept while the log attributes changes to it.
CREATE INDEX audit_log_by_actor ON audit_log (actor);

-- == Owners ==

-- What each owner stores, without the rows in usage_changes. Read it through the view owner_usage.
CREATE TABLE owners (
    owner          TEXT PRIMARY KEY,           -- first segment of repository names
    repositories   BIGINT NOT NULL DEFAULT 0,  -- repositories that are not removed
    git_bytes      BIGINT NOT NULL DEFAULT 0,  -- their size, without the bases of forks
    lfs_bytes      BIGINT NOT NULL DEFAULT 0,  -- size of their LFS objects
    shared_bytes   BIGINT NOT NULL DEFAULT 0,  -- size of the base of each fork
    grown_since    BIGINT NOT NULL DEFAULT 0,  -- start of the UTC day before that of the last change
    grown_bytes    BIGINT NOT NULL DEFAULT 0,  -- net growth since then
    last_day_bytes BIGINT NOT NULL DEFAULT 0   -- net growth on the day of the last change
) /* WITHOUT ROWID */;
CREATE INDEX owners_by_growth ON owners (grown_since, grown_bytes);

-- Differences that a controller has yet to add to owners. Triggers on repositories only append
-- here, so the pushes of one owner never wait for each other.
CREATE TABLE usage_changes (
    id           BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- change ID
    owner        TEXT NOT NULL,    -- owner
    repositories BIGINT NOT NULL,  -- change of owners.repositories
    git_bytes    BIGINT NOT NULL,  -- change of owners.git_bytes
    lfs_bytes    BIGINT NOT NULL,  -- change of owners.lfs_bytes
    shared_bytes BIGINT NOT NULL   -- change of owners.shared_bytes
);

-- == Repositories and replicas ==

-- Repositories, with the authoritative version and checksum of their refs. Each engine's file adds
-- the generated column owner.
--- - `id`, `name`: IDs have gaps and are never reused. After removal, the name is `@ID`
--- - `removed_at`, `removed_name`: set on removal. Most goals need `removed_at IS NULL`
--- - `shared_bytes`, `lfs_bytes`: the part of `bytes` in a fork's base, and the size of the LFS
---   objects
---
--- Other columns: `owner`, `parent_id`, `bytes`, `replication_factor`, `created_at`,
--- `last_pushed_at`, `last_read_at`, `last_used_at`.
CREATE TABLE repositories (
    id                  BIGINT PRIMARY KEY,               -- derived from the clock, never reused
    name                TEXT NOT NULL UNIQUE,             -- name in URLs, or @<id> after removal
    kind                TEXT NOT NULL DEFAULT 'repository',  -- reserved, always repository
    object_format       TEXT NOT NULL DEFAULT 'sha1'      -- Git hash algorithm
        CHECK (object_format IN ('sha1', 'sha256')),
    -- size of the largest replica at the last push, verification, transfer or repack
    bytes               BIGINT NOT NULL DEFAULT 0,
    replication_factor  BIGINT NOT NULL DEFAULT 3         -- desired number of replicas
        CHECK (replication_factor BETWEEN 1 AND 64),
    -- replicas that vote on a push (write quorum = voter_count / 2 + 1)
    voter_count         BIGINT NOT NULL DEFAULT 3
        CHECK (voter_count BETWEEN 1 AND 64),
    replica_count       BIGINT NOT NULL DEFAULT 0,        -- rows in replicas, maintained by triggers
    rack_count          BIGINT NOT NULL DEFAULT 0,        -- distinct racks of those rows, maintained by triggers
    version             BIGINT NOT NULL DEFAULT 0,        -- incremented by each committed batch of pushes
    checksum            BYTEA,                            -- authoritative checksum, 32 bytes
    checksum_key        BIGINT,                           -- ID of the checksum's key
    push_epoch          BIGINT NOT NULL DEFAULT 0,        -- highest epoch issued to a push
    repair_epoch        BIGINT NOT NULL DEFAULT 0,        -- highest epoch issued to a repair
    write_lock_until    BIGINT,                           -- pushes are rejected until this time
    write_lock_reason   TEXT,                             -- message shown to the client
    created_at          BIGINT NOT NULL,                  -- creation time
    -- These three are not indexed, so that PostgreSQL can update them without touching any index.
    last_pushed_at      BIGINT,                           -- last push, other than a mirror's pull
    last_read_at        BIGINT,                           -- last read by a client, up to an hour early
    last_used_at        BIGINT NOT NULL DEFAULT 0,        -- latest of those, the creation and an undelete
    removed_at          BIGINT,                           -- removal time
    -- Stored for the partial indexes, because planners keep no statistics on comparisons.
    miscounted          BOOLEAN                           -- replica_count differs from the replication factor
        GENERATED ALWAYS AS (replica_count <> replication_factor) STORED,
    shares_rack         BOOLEAN                           -- replicas share a rack and span too few racks
        GENERATED ALWAYS AS (rack_count < replica_count AND rack_count < replication_factor) STORED,
    removed_name        TEXT,                             -- name before removal
    write_lock_attempt  BIGINT,                           -- attempt that holds the write lock
    head_pinned         BOOLEAN NOT NULL DEFAULT FALSE,   -- an operator chose HEAD, so the first push must not move it
    write_barrier_until BIGINT,                           -- new pushes wait for a repair's last step until this time
    next_router         TEXT,                             -- router that has reserved the next push
    next_router_until   BIGINT,                           -- end of that reservation
    -- Time of the first change since the last backup, or NULL. 0 before the first backup, and negative
    -- while one is requested. Later pushes keep the value, so they do not touch the index.
    backup_due_since    BIGINT DEFAULT 0,
    backup_changes      BIGINT NOT NULL DEFAULT 0,        -- counts changes, to detect one during a backup
    backed_up_changes   BIGINT NOT NULL DEFAULT -1,       -- backup_changes at the last backup
    record_version      BIGINT NOT NULL DEFAULT 1,        -- version of the record, or 0 if a rebuild found none
    record_ancestors    JSONB,                            -- its last 16 earlier versions, oldest first, or NULL
    full_backup_from    BIGINT NOT NULL DEFAULT 0,        -- chains begun at a lower backup_changes are not extended
    -- Last comparison of lfs_objects with the stores. 0 while one is requested, and NULL if the
    -- repository has no LFS objects.
    lfs_verified_at     BIGINT,
    factor_set_at       BIGINT,                           -- when an operator last changed the replication factor
    -- Least number of usable zones in which the replicas could be spread more evenly, maintained by
    -- triggers. NULL if no zone has two replicas, or the fleet has no zones.
    uneven_from         BIGINT,
    restriction_id      BIGINT NOT NULL DEFAULT 0,        -- row in restrictions, or 0 if no rule's result is known
    parent_id           BIGINT,                           -- repository that this one was forked from, which may be gone
    fork_checksum       BYTEA,                            -- checksum that a fork started with
    shared_bytes        BIGINT NOT NULL DEFAULT 0,        -- the part of bytes in a fork's base, maintained by triggers
    lfs_bytes           BIGINT NOT NULL DEFAULT 0,        -- LFS objects that are not purged, maintained by triggers
    CHECK ((checksum IS NULL) = (checksum_key IS NULL))
);
CREATE INDEX repositories_by_parent ON repositories (parent_id, id) WHERE parent_id IS NOT NULL;
CREATE INDEX repositories_uneven ON repositories (restriction_id, uneven_from, id)
    WHERE uneven_from IS NOT NULL;
CREATE INDEX repositories_miscounted ON repositories (id) WHERE miscounted;
CREATE INDEX repositories_shares_rack ON repositories (id) WHERE shares_rack;
CREATE INDEX repositories_backup_due ON repositories (backup_due_since)
    WHERE backup_due_since IS NOT NULL;
CREATE INDEX repositories_lfs_verify_order ON repositories (lfs_verified_at)
    WHERE lfs_verified_at IS NOT NULL;
CREATE INDEX repositories_unrecorded ON repositories (id) WHERE record_version = 0;
CREATE INDEX repositories_removed ON repositories (id) WHERE removed_at IS NOT NULL;
CREATE INDEX repositories_removed_name ON repositories (removed_name) WHERE removed_name IS NOT NULL;
-- Gives the replication factor without reading the row: it is 3 unless listed here.
CREATE INDEX repositories_custom_factor ON repositories (id, replication_factor)
    WHERE replication_factor <> 3;
-- Finds the repositories below the minimum factor. A query must repeat the condition to use it.
CREATE INDEX repositories_low_factor ON repositories (replication_factor, id)
    WHERE replication_factor < 3;

-- The last known results of all enforced placement rules. Repositories with equal results share one.
CREATE TABLE restrictions (
    id      BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- derived from the digest, never 0
    digest  TEXT NOT NULL UNIQUE,      -- hash of the verdicts
    used_at BIGINT NOT NULL DEFAULT 0  -- when a repository was last seen with it, to ten minutes
);

-- Whether a rule allows a fileserver. Without a row, that is unknown.
CREATE TABLE restriction_verdicts (
    restriction_id BIGINT NOT NULL REFERENCES restrictions (id) ON DELETE CASCADE,  -- restriction
    goal           TEXT NOT NULL,     -- placement rule
    fileserver_id  BIGINT NOT NULL,   -- fileserver
    allowed        BOOLEAN NOT NULL,  -- whether the rule allows a replica there
    strict         BOOLEAN NOT NULL,  -- whether the rule is strict
    PRIMARY KEY (restriction_id, goal, fileserver_id)
) /* WITHOUT ROWID */;
CREATE INDEX restriction_verdicts_by_fileserver
    ON restriction_verdicts (restriction_id, fileserver_id, allowed, strict);

-- The number of zones that the repositories of each restriction can use. A fileserver that is newer
-- than the restriction is not allowed yet. The view is here because each engine's file reads it.
CREATE VIEW restriction_zones AS
  SELECT s.id AS restriction_id,
         (SELECT count(DISTINCT COALESCE(k.zone, ''))
            FROM racks k
           WHERE (SELECT f.id FROM fileservers f
                   WHERE f.rack_id = k.id AND f.intent <> 'retire'
                     AND COALESCE((SELECT min(CASE WHEN v.allowed THEN 1 ELSE 0 END) = 1
                                     FROM restriction_verdicts v
                                    WHERE v.restriction_id = s.id AND v.fileserver_id = f.id),
                                  NOT EXISTS (SELECT 1 FROM restriction_verdicts v
                                               WHERE v.restriction_id = s.id))
                   LIMIT 1) IS NOT NULL) AS zones
    FROM (SELECT CAST(0 AS BIGINT) AS id UNION ALL SELECT id FROM restrictions) AS s
   WHERE EXISTS (SELECT 1 FROM racks WHERE zone IS NOT NULL);

-- Labels that operators attach to repositories, for goals to select on. Kept until the purge.
CREATE TABLE repository_labels (
    repository_id BIGINT NOT NULL REFERENCES repositories (id) ON DELETE CASCADE,  -- repository
    key           TEXT NOT NULL,  -- label key
    value         TEXT NOT NULL,  -- label value, possibly empty
    PRIMARY KEY (repository_id, key)
) /* WITHOUT ROWID */;
CREATE INDEX repository_labels_by_label ON repository_labels (key, value, repository_id);

-- Previous repository names. They serve redirects, and distinguish a replica that missed a rename
-- from a different repository with the same ID after a database rollback.
CREATE TABLE former_names (
    repository_id BIGINT NOT NULL,            -- repository
    name          TEXT NOT NULL,              -- previous name
    generation    BIGINT NOT NULL DEFAULT 0,  -- the name redirects to the row with the highest generation
    PRIMARY KEY (repository_id, name)
);
CREATE INDEX former_names_by_name ON former_names (name, generation, repository_id);

-- Replicas that the routing map may list. Writers wait for outdated rows to expire.
CREATE TABLE route_leases (
    repository_id BIGINT NOT NULL,  -- repository
    name          TEXT NOT NULL,    -- requested name, possibly with .git appended
    fileserver_id BIGINT NOT NULL,  -- fileserver of a replica that was readable
    expires_at    BIGINT NOT NULL,  -- expiry of the last entry that may list the replica
    PRIMARY KEY (repository_id, name, fileserver_id)
);
CREATE INDEX route_leases_by_name ON route_leases (name);

-- Purged repositories and abandoned imports, kept forever. Their orphaned replicas may be deleted.
CREATE TABLE tombstones (
    repository_id BIGINT PRIMARY KEY,        -- former repository ID
    name          TEXT NOT NULL,             -- last name
    removed_at    BIGINT NOT NULL,           -- when the repository was removed or the import abandoned
    backup_due_since BIGINT,                 -- set until the backup store records the removal
    repair_epoch  BIGINT NOT NULL DEFAULT 0,  -- highest epoch issued to a repair
    fork_source_id BIGINT,                   -- for an abandoned fork, the repository that it copied
    fork_source_version BIGINT               -- version of the source that its refs were read at
);
CREATE INDEX tombstones_backup_due ON tombstones (backup_due_since) WHERE backup_due_since IS NOT NULL;

-- Chains in the backup store: a full backup and its increments. They outlive their repository.
CREATE TABLE backup_chains (
    id            BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- higher for newer chains
    repository_id BIGINT NOT NULL,            -- repository
    chain         BIGINT NOT NULL,            -- ID in the store: the time of the full backup
    base_changes  BIGINT NOT NULL DEFAULT 0,  -- repositories.backup_changes at the full backup
    points        BIGINT NOT NULL DEFAULT 0,  -- backup points, or 0 if the chain was found in the store
    bytes         BIGINT NOT NULL DEFAULT 0,  -- size of all points, without LFS objects
    version       BIGINT NOT NULL DEFAULT 0,  -- repository version at the last point
    backed_up_at  BIGINT NOT NULL DEFAULT 0,  -- time of the last point
    verified_at   BIGINT NOT NULL DEFAULT 0,  -- last trial restore, or 0 if none has run or it failed
    verified_point TEXT,                      -- the point that was restored then
    unverified_points BIGINT NOT NULL DEFAULT 0,  -- points added since
    error         TEXT,                       -- why the last trial restore failed
    superseded_at BIGINT,                     -- start of the retention, or NULL for the current chain
    UNIQUE (repository_id, chain)
);
CREATE INDEX backup_chains_verify_order ON backup_chains (verified_at) WHERE superseded_at IS NULL;
CREATE INDEX backup_chains_extended ON backup_chains (verified_at)
    WHERE superseded_at IS NULL AND unverified_points > 0;
CREATE INDEX backup_chains_write_order ON backup_chains (backed_up_at) WHERE superseded_at IS NULL;
CREATE INDEX backup_chains_superseded ON backup_chains (superseded_at) WHERE superseded_at IS NOT NULL;

-- The Git LFS objects that each repository should have, and those that an operator purged.
CREATE TABLE lfs_objects (
    repository_id BIGINT NOT NULL REFERENCES repositories (id) ON DELETE CASCADE,  -- repository
    oid           TEXT NOT NULL,    -- SHA-256 hash of the content, in hexadecimal
    bytes         BIGINT NOT NULL,  -- size
    state         TEXT NOT NULL     -- lost: damaged, and no backup has it; purging: copies may remain
        CHECK (state IN ('intact', 'missing', 'corrupt', 'lost', 'purging', 'purged')),
    checked_at    BIGINT NOT NULL,  -- when the state was established, or 0 while a scrub is requested
    PRIMARY KEY (repository_id, oid)
) /* WITHOUT ROWID */;
CREATE INDEX lfs_objects_by_state ON lfs_objects (state, checked_at);
CREATE INDEX lfs_objects_scrub_order ON lfs_objects (repository_id, state, checked_at);

-- Imports and creations in progress.
CREATE TABLE imports (
    id                 BIGINT PRIMARY KEY,               -- reserved repository ID
    name               TEXT NOT NULL UNIQUE,             -- reserved name, or @<id> for a fork
    fork_name          TEXT,                             -- name that a fork takes when it finishes
    fork_source_id     BIGINT,                           -- repository that a fork copies
    fork_source_version BIGINT,                          -- version that its refs were read at
    object_format      TEXT NOT NULL CHECK (object_format IN ('sha1', 'sha256')),  -- Git hash algorithm
    replication_factor BIGINT NOT NULL                   -- desired number of replicas
        CHECK (replication_factor BETWEEN 1 AND 64),
    bytes              BIGINT NOT NULL,                  -- size estimated by the client
    fileserver_ids     JSONB NOT NULL,                   -- fileservers chosen by placement
    labels             JSONB NOT NULL DEFAULT '{}',      -- labels that the repository starts with
    active_at          BIGINT NOT NULL DEFAULT 0,        -- renewed while a process works on it
    created_at         BIGINT NOT NULL                   -- start time
);

-- The bases that forks have linked, by what they forked. Later forks link them again if they can.
CREATE TABLE bases (
    id         TEXT NOT NULL,     -- base ID
    spec       JSONB NOT NULL,    -- family and tips
    source_id  BIGINT NOT NULL,   -- repository that was forked, which may be gone
    branch     TEXT NOT NULL,     -- the only branch that was forked, or empty for all
    fork_id    BIGINT NOT NULL,   -- last of these forks to change to this base
    PRIMARY KEY (id, source_id, branch)
);
CREATE INDEX bases_by_branch ON bases (source_id, branch, fork_id);
CREATE INDEX bases_by_source ON bases (source_id, fork_id);

-- One repository on one fileserver.
CREATE TABLE replicas (
    repository_id     BIGINT NOT NULL REFERENCES repositories (id),  -- repository
    fileserver_id     BIGINT NOT NULL REFERENCES fileservers (id),  -- fileserver
    -- `creating`, `live`, `leaving` (serves reads and votes, but is not countable) or `removing`
    state             TEXT NOT NULL
        CHECK (state IN ('creating', 'live', 'leaving', 'removing')),
    version           BIGINT,                           -- last known version
    checksum          BYTEA,                            -- NULL if unknown or corrupt
    checksum_key      BIGINT,                           -- ID of the checksum's key
    in_sync           BOOLEAN NOT NULL DEFAULT FALSE,   -- checksum equals the authoritative checksum
    out_of_sync_since BIGINT,                           -- NULL while in sync and before the replica is first complete
    bytes             BIGINT NOT NULL DEFAULT 0,        -- size on disk
    verified_at       BIGINT,                           -- last comparison with the disk
    -- last full object check, or 0 while a requested scrub is pending
    scrubbed_at       BIGINT,
    packs             BIGINT NOT NULL DEFAULT 0,        -- pack count
    loose             BIGINT NOT NULL DEFAULT 0,        -- loose object count
    state_since       BIGINT NOT NULL,                  -- time of the last state change
    -- object error reported by git. While set, the checksum stays NULL
    corruption        TEXT,
    indexed           BOOLEAN NOT NULL DEFAULT FALSE,   -- has a bitmap and a commit-graph
    -- size of the packs and loose objects beside the main pack, which a repack would merge into it
    unpacked_bytes    BIGINT NOT NULL DEFAULT 0,
    old_packs         BIGINT NOT NULL DEFAULT 0,        -- replaced packs that await deletion
    repacked_at       BIGINT,                           -- last repack
    copied_from       BIGINT,                           -- source fileserver while creating, so a retry can resume
    base_id           TEXT,                             -- base that the replica links, if any
    shared_bytes      BIGINT NOT NULL DEFAULT 0,        -- the part of `bytes` in a fork's base
    CHECK ((checksum IS NULL) = (checksum_key IS NULL)),
    PRIMARY KEY (repository_id, fileserver_id)
) /* WITHOUT ROWID */;
CREATE INDEX replicas_by_fileserver ON replicas (fileserver_id, repository_id);
CREATE INDEX replicas_not_in_sync ON replicas (repository_id, fileserver_id) WHERE NOT in_sync;
CREATE INDEX replicas_not_live ON replicas (repository_id, fileserver_id) WHERE state <> 'live';
CREATE INDEX replicas_leaving ON replicas (fileserver_id, base_id, bytes, shared_bytes)
    WHERE state IN ('leaving', 'removing');
-- Repack candidates. A goal with lower thresholds scans the table instead.
CREATE INDEX replicas_unpacked ON replicas (repository_id, fileserver_id)
    WHERE packs > 50 OR loose > 2000 OR unpacked_bytes > 1048576 OR old_packs > 0
       OR (bytes > 67108864 AND NOT indexed);

-- Replicas whose agent has yet to store the repository's current record.
CREATE TABLE due_records (
    fileserver_id BIGINT NOT NULL,  -- fileserver
    repository_id BIGINT NOT NULL,  -- repository
    due_at        BIGINT NOT NULL,  -- when it became due, plus one for each later change
    PRIMARY KEY (fileserver_id, repository_id),
    FOREIGN KEY (repository_id, fileserver_id) REFERENCES replicas (repository_id, fileserver_id) ON DELETE CASCADE
) /* WITHOUT ROWID */;

-- The bases that replicas link on each fileserver. Triggers on replicas maintain it.
CREATE TABLE fileserver_bases (
    base_id       TEXT NOT NULL,    -- base
    fileserver_id BIGINT NOT NULL,  -- fileserver
    bytes         BIGINT NOT NULL,  -- size, as the latest link reported it
    links         BIGINT NOT NULL,  -- replicas that link it, in any state
    PRIMARY KEY (base_id, fileserver_id)
) /* WITHOUT ROWID */;

-- Differences between fileserver disks and the replicas table.
CREATE TABLE inventory_drift (
    repository_id BIGINT NOT NULL,                  -- repository
    fileserver_id BIGINT NOT NULL REFERENCES fileservers (id),  -- fileserver
    -- missing from disk, changed outside the agent, or untracked in the database
    found         TEXT NOT NULL
        CHECK (found IN ('missing', 'changed', 'untracked')),
    -- a verification at this inventory generation or later clears the row
    generation    BIGINT NOT NULL,
    since         BIGINT NOT NULL,                  -- first seen
    PRIMARY KEY (repository_id, fileserver_id)
);
CREATE INDEX inventory_drift_untracked ON inventory_drift (since) WHERE found = 'untracked';

-- Quarantined replicas.
CREATE TABLE quarantine (
    repository_id BIGINT NOT NULL,                  -- repository
    fileserver_id BIGINT NOT NULL REFERENCES fileservers (id),  -- fileserver
    path          TEXT NOT NULL,                    -- relative to the storage root
    since         BIGINT NOT NULL,                  -- when quarantined or first seen
    reason        TEXT NOT NULL,                    -- why the replica was quarantined
    bytes         BIGINT NOT NULL,                  -- size on disk
    PRIMARY KEY (repository_id, fileserver_id, path)
);
CREATE INDEX quarantine_by_age ON quarantine (since);
CREATE INDEX quarantine_by_fileserver ON quarantine (fileserver_id, bytes);

-- Replicas with a newer version than the database, which indicates a database rollback. A row is
-- deleted when an operator resolves the conflict or the database reaches that version again.
CREATE TABLE replicas_ahead (
    repository_id BIGINT NOT NULL,  -- repository
    fileserver_id BIGINT NOT NULL,  -- fileserver
    version       BIGINT NOT NULL,  -- version in the agent's journal
    since         BIGINT NOT NULL,  -- first seen
    PRIMARY KEY (repository_id, fileserver_id)
);

-- Repositories that are pulled from an upstream and refuse client pushes.
CREATE TABLE mirrors (
    repository_id BIGINT PRIMARY KEY REFERENCES repositories (id) ON DELETE CASCADE,  -- repository
    url           TEXT NOT NULL,              -- upstream URL, without credentials
    refs          TEXT NOT NULL,              -- patterns of the mirrored refs, separated by spaces
    interval_ms   BIGINT NOT NULL,            -- time between pulls
    due_at        BIGINT NOT NULL,            -- when the next pull is due
    generation    BIGINT NOT NULL DEFAULT 0,  -- raised by each change and each requested pull
    created_at    BIGINT NOT NULL,            -- when the repository became a mirror
    pulled_at     BIGINT,                     -- start of the last successful pull
    error         TEXT,                       -- why the last pull failed; NULL after a success
    lfs_retries   BIGINT NOT NULL DEFAULT 0,  -- scans in a row that have left LFS objects missing
    lfs_retry_at  BIGINT NOT NULL DEFAULT 0,  -- when a scheduled pull may scan for them again
    lfs_warning   TEXT                        -- describes LFS objects that could not be copied
);
CREATE INDEX mirrors_due ON mirrors (due_at);

-- Credentials for the upstreams of mirrors.
CREATE TABLE mirror_credentials (
    repository_id BIGINT PRIMARY KEY REFERENCES mirrors (repository_id) ON DELETE CASCADE,  -- mirror
    credentials   TEXT NOT NULL  -- sealed with the recovery key
);

-- Pending operator requests to make one replica or one backup point authoritative.
CREATE TABLE adoptions (
    repository_id         BIGINT PRIMARY KEY,              -- repository
    fileserver_id         BIGINT,                          -- fileserver of the chosen replica
    backup_point          TEXT,                            -- the chosen point, if there is no fileserver_id
    allow_unauthenticated BOOLEAN NOT NULL DEFAULT FALSE,  -- whether the point needs no valid signature
    replaces_version      BIGINT,                          -- version that the point replaces; NULL once it has
    requested_at          BIGINT NOT NULL                  -- request time
);

-- The latest request to purge each repository's unreachable objects.
CREATE TABLE prune_requests (
    repository_id  BIGINT PRIMARY KEY REFERENCES repositories (id) ON DELETE CASCADE,  -- repository
    requested_at   BIGINT NOT NULL,  -- request time
    version        BIGINT NOT NULL,  -- repository version at that time
    backup_changes BIGINT NOT NULL   -- backup chains with lower base_changes predate the request
);

-- Fileservers that may still store the unreachable objects of a repository in prune_requests.
CREATE TABLE pending_prunes (
    repository_id BIGINT NOT NULL REFERENCES repositories (id) ON DELETE CASCADE,  -- repository
    fileserver_id BIGINT NOT NULL REFERENCES fileservers (id) ON DELETE CASCADE,  -- fileserver
    PRIMARY KEY (repository_id, fileserver_id)
);

-- Open and recently closed pushes. The pushes of one batch have the same base_version.
CREATE TABLE pushes (
    id            BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- push ID
    repository_id BIGINT NOT NULL REFERENCES repositories (id),  -- repository
    state         TEXT NOT NULL CHECK (state IN ('open', 'batched', 'committed', 'aborted')),  -- outcome; a batched push will share that of the open one
    base_version  BIGINT NOT NULL,                  -- repository version before the push
    epoch         BIGINT NOT NULL,                  -- push epoch, raised by recovery
    router        TEXT NOT NULL,                    -- coordinating router
    pusher        TEXT NOT NULL DEFAULT '',         -- user who pushed, or operator who changed the refs
    commands      JSONB NOT NULL,                   -- ref updates, with old and new values
    new_checksum  BYTEA,                            -- expected checksum after the push
    voters        JSONB NOT NULL,                   -- IDs of the voting fileservers
    opened_at     BIGINT NOT NULL,                  -- start time
    lease_until   BIGINT NOT NULL,                  -- after this time, any router or worker may recover the push
    closed_at     BIGINT,                           -- NULL while open
    checksum_key  BIGINT,                           -- ID of new_checksum's key
    recovered_by  TEXT,                             -- component that closed the push, if not its router
    undecided     TEXT                              -- why recovery needs an operator
);
CREATE UNIQUE INDEX pushes_one_open ON pushes (repository_id) WHERE state = 'open';
CREATE INDEX pushes_batched ON pushes (repository_id) WHERE state = 'batched';
CREATE INDEX pushes_by_repository ON pushes (repository_id, id);
CREATE INDEX pushes_by_closed ON pushes (closed_at, id) WHERE closed_at IS NOT NULL;
CREATE INDEX pushes_by_pusher ON pushes (pusher, closed_at, id) WHERE closed_at IS NOT NULL;

-- The events that each webhook gets. Controllers write them, and only an operator ends a queue.
CREATE TABLE webhook_subscriptions (
    webhook     TEXT NOT NULL,   -- name in the configuration
    event       TEXT NOT NULL,   -- kind of event
    queue       TEXT NOT NULL,   -- queue of that kind: repository, notification or fleet
    goal_filter JSONB NOT NULL,  -- the goals whose events it gets
    PRIMARY KEY (webhook, event)
);

-- Undelivered events. They outlive their subjects, so there are no foreign keys.
CREATE TABLE webhook_events (
    id            BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- order of delivery
    webhook       TEXT NOT NULL,                   -- receiver
    event         TEXT NOT NULL DEFAULT 'push',    -- kind of event
    queue         TEXT NOT NULL DEFAULT 'repository',  -- queue of that kind
    repository_id BIGINT,                          -- repository; NULL in the other queues
    repository    TEXT,                            -- its name at the time, or else the subject of the event
    push_id       BIGINT,                          -- push, or NULL for an adoption
    version       BIGINT NOT NULL DEFAULT 0,       -- repository version after the push
    pusher        TEXT NOT NULL DEFAULT '',        -- user who pushed; empty for an update by the server
    commands      TEXT NOT NULL DEFAULT '[]',      -- the first 1,000 ref updates, as JSON
    truncated     BOOLEAN NOT NULL DEFAULT FALSE,  -- commands omits some updates
    payload       TEXT,                            -- the event as JSON; NULL for a push
    created_at    BIGINT NOT NULL,                 -- commit time
    due_at        BIGINT,                          -- next attempt; NULL behind an earlier event of the repository
    failures      BIGINT NOT NULL DEFAULT 0,       -- failed attempts
    error         TEXT                             -- cause of the last failure
);
CREATE INDEX webhook_events_by_repository ON webhook_events (webhook, queue, repository_id, id);
CREATE INDEX webhook_events_expiring ON webhook_events (created_at) WHERE queue = 'fleet';
CREATE INDEX webhook_events_due ON webhook_events (webhook, queue, due_at, id) WHERE due_at IS NOT NULL;

-- == Goals and findings ==

-- The live_candidates view plus what the background scan found. Goals join this table rather
-- than the view, because the planner has statistics for it.
CREATE TABLE candidates (
    repository_id        BIGINT PRIMARY KEY,              -- repository that may violate a placement goal
    -- only the background scan found a violation, so the row is retained
    drift                BOOLEAN NOT NULL DEFAULT FALSE,
    -- see live_candidates. False with drift
    single_fault         BOOLEAN NOT NULL DEFAULT FALSE,
    faulty_fileserver_id BIGINT,                          -- fileserver of the unhealthy replica, if single_fault
    replication_factor   INTEGER,                         -- copied from repositories, if single_fault
    replica_count        INTEGER                          -- copied from repositories, if single_fault
);

-- The latest result of each goal.
CREATE TABLE goal_states (
    goal               TEXT PRIMARY KEY,                -- goal name
    state              TEXT NOT NULL                    -- unknown if the last evaluation failed or none has run
        CHECK (state IN ('met', 'unmet', 'unknown', 'off')),
    findings           BIGINT NOT NULL DEFAULT 0,       -- rows returned by the last successful evaluation
    evaluated_at       BIGINT,                          -- start of the last evaluation
    finished_at        BIGINT,                          -- start of the last successful evaluation
    duration_ms        BIGINT,                          -- duration of the last evaluation; NULL after an edit
    error              TEXT,                            -- why the state is unknown
    failures           BIGINT NOT NULL DEFAULT 0,       -- consecutive failed evaluations
    digest             TEXT,                            -- digest of the file in force; other versions cannot record results
    severity           TEXT,                            -- low, normal or high; NULL if the file is invalid
    -- subjects examined. Once above 0, an evaluation that examines none fails
    population         BIGINT,
    finished_count     BIGINT NOT NULL DEFAULT 0,       -- number of successful evaluations
    is_lower_bound     BOOLEAN NOT NULL DEFAULT FALSE,  -- there may be more findings than were counted
    -- digest of the last definition (and, after a +, tuned parameters) that completed
    completed_digest   TEXT,
    changed_at         BIGINT,                          -- when its text, mode or parameters last changed
    limits_storage     BOOLEAN NOT NULL DEFAULT FALSE,  -- a storage limit that is not in observe mode
    -- confirmed subjects that destructive repairs have not used yet, or NULL if never confirmed
    budget_allowance   BIGINT
);
CREATE INDEX goal_states_limiting ON goal_states (goal) WHERE limits_storage;

-- Evaluation history.
CREATE TABLE evaluations (
    id             BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- evaluation ID
    goal           TEXT NOT NULL,                    -- goal name
    started_at     BIGINT NOT NULL,                  -- snapshot time
    duration_ms    BIGINT NOT NULL,                  -- time to the last row
    findings       BIGINT NOT NULL,                  -- rows returned
    opened         BIGINT NOT NULL,                  -- new subjects
    closed         BIGINT NOT NULL,                  -- subjects no longer returned
    changed        BIGINT NOT NULL,                  -- subjects with a different priority, reason or evidence
    error          TEXT,                             -- why the evaluation failed, in which case it closed nothing
    is_lower_bound BOOLEAN NOT NULL DEFAULT FALSE    -- there may be more findings than were counted
);
CREATE INDEX evaluations_by_goal ON evaluations (goal, id);
CREATE INDEX evaluations_by_start ON evaluations (started_at);
CREATE INDEX evaluations_unmet ON evaluations (goal, started_at) WHERE findings > 0;

-- Open findings. A finding is waiting (backing off, awaiting an evaluation, or report-only), ready,
-- running, held (by a circuit breaker or pause) or stuck (needs an operator).
CREATE TABLE findings (
    id                  BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- finding ID
    goal                TEXT NOT NULL,                    -- goal name
    subject             TEXT NOT NULL,                    -- repository:12, replica:12:3, fileserver:3, owner:<name> or key:<text>
    repository_id       BIGINT,                           -- the subject's repository, if any
    fileserver_id       BIGINT,                           -- the subject's fileserver, if any
    repair              TEXT,                             -- repair name, or NULL if report-only
    -- -1 for last replicas, 0 for general work, otherwise a fileserver ID
    priority_class      BIGINT NOT NULL,
    priority            INTEGER NOT NULL,                 -- 0 to 999, higher runs first
    reason              TEXT,                             -- description returned by the goal
    hints               JSONB NOT NULL,                   -- planning hints returned by the goal
    evidence            JSONB NOT NULL,                   -- all other columns returned by the goal
    opened_at           BIGINT NOT NULL,                  -- when first returned
    opened_evaluation   BIGINT NOT NULL,                  -- ID of the evaluation that first returned it
    state               TEXT NOT NULL                     -- scheduling state
        CHECK (state IN ('waiting', 'ready', 'running', 'held', 'stuck')),
    deferral            JSONB,                            -- why the repair is waiting
    tries               INTEGER NOT NULL DEFAULT 0,       -- failed attempts
    ineffective         INTEGER NOT NULL DEFAULT 0,       -- successful attempts that did not resolve the finding
    waited_ms           BIGINT NOT NULL DEFAULT 0,        -- how long consecutive attempts could not proceed
    -- end of a successful attempt, until the next evaluation checks it
    repaired_at         BIGINT,
    next_at             BIGINT NOT NULL,                  -- earliest time of the next attempt
    held_by             TEXT,                             -- circuit breaker that blocks the repair
    retried_at          BIGINT,                           -- time of the last manual retry. Earlier attempts are ignored
    bumped              INTEGER,                          -- priority set by an operator
    -- repair that sent the finding's notification. While the goal names it, repair is NULL
    notified_by         TEXT,
    UNIQUE (goal, subject)
);
-- Every step of a repair rewrites the row and its index entries, so keep these indexes partial.
CREATE INDEX findings_repaired ON findings (goal, ineffective) WHERE repaired_at IS NOT NULL;
CREATE INDEX findings_due ON findings (next_at)
    WHERE state = 'waiting' AND repair IS NOT NULL AND repaired_at IS NULL;
CREATE INDEX findings_by_repository ON findings (repository_id);
CREATE INDEX findings_held ON findings (held_by, id) WHERE state = 'held';
-- Last replicas become ready first, however many other findings are due.
CREATE INDEX findings_due_last ON findings (next_at)
    WHERE state = 'waiting' AND repair IS NOT NULL AND repaired_at IS NULL AND priority_class = -1;
-- The last three columns let a filtered backlog skip other findings without reading their rows.
CREATE INDEX findings_by_urgency ON findings (priority DESC, id, goal, fileserver_id, state)
    WHERE repair IS NOT NULL;
-- One finding per queue; see explained_findings. The expression makes the planner expect few rows.
CREATE INDEX findings_deferred ON findings (goal, priority_class)
    WHERE state || '' = 'ready' AND deferral IS NOT NULL;
CREATE INDEX findings_stuck ON findings (id) WHERE state = 'stuck';
-- Keyed by repair, so that a repair at its limit cannot starve the others.
CREATE INDEX findings_ready ON findings (priority_class, repair, priority DESC, id) WHERE state = 'ready';
-- One slot in eight goes to the oldest finding of a priority class.
CREATE INDEX findings_oldest ON findings (priority_class, repair, id) WHERE state = 'ready';
CREATE INDEX findings_by_fileserver ON findings (fileserver_id, priority DESC, id)
    WHERE fileserver_id IS NOT NULL;

-- Closed findings. Columns without a comment are copied from findings.
CREATE TABLE finding_history (
    id            BIGINT PRIMARY KEY,
    goal          TEXT NOT NULL,
    subject       TEXT NOT NULL,
    repository_id BIGINT,
    fileserver_id BIGINT,
    repair        TEXT,
    priority      INTEGER NOT NULL,
    reason        TEXT,
    evidence      JSONB NOT NULL,
    opened_at     BIGINT NOT NULL,
    closed_at     BIGINT NOT NULL,     -- when the goal stopped returning the subject
    tries         INTEGER NOT NULL,
    ineffective   INTEGER NOT NULL
);
CREATE INDEX finding_history_by_close ON finding_history (closed_at);
CREATE INDEX finding_history_by_repository ON finding_history (repository_id, closed_at);

-- == Repairs ==

-- Queued and running attempts. Concurrency limits keep this table small.
CREATE TABLE attempts (
    id             BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- attempt ID
    finding_id     BIGINT NOT NULL UNIQUE,           -- finding being repaired
    goal           TEXT NOT NULL,                    -- the finding's goal
    subject        TEXT NOT NULL,                    -- the finding's subject
    repository_id  BIGINT,                           -- the subject's repository, if any
    repair         TEXT NOT NULL,                    -- repair name
    step           TEXT NOT NULL,                    -- operation to run. Workers skip steps they do not support
    number         INTEGER NOT NULL,                 -- attempt number within the finding, from 1
    state          TEXT NOT NULL CHECK (state IN ('queued', 'running')),  -- running once claimed
    priority_class BIGINT NOT NULL,                  -- the finding's priority class
    priority       INTEGER NOT NULL,                 -- the finding's priority at admission
    optional       BOOLEAN NOT NULL DEFAULT FALSE,   -- optional work is claimed after all other work
    plan           JSONB NOT NULL,                   -- complete repair plan
    source_id      BIGINT,                           -- source fileserver, copied from the plan
    destination_id BIGINT,                           -- destination fileserver, copied from the plan
    bytes          BIGINT NOT NULL DEFAULT 0,        -- expected transfer size
    epoch          BIGINT NOT NULL DEFAULT 0,        -- repair epoch issued with the claim
    worker         TEXT,                             -- ID of the worker process, new at every start
    lease_until    BIGINT,                           -- expiry of the worker's lease
    queued_at      BIGINT NOT NULL,                  -- admission time
    started_at     BIGINT,                           -- claim time
    progress       TEXT,                             -- latest progress message
    CHECK (state = 'queued' OR (worker IS NOT NULL AND lease_until IS NOT NULL))
);
CREATE UNIQUE INDEX attempts_one_per_repository ON attempts (repository_id) WHERE repository_id IS NOT NULL;
CREATE INDEX attempts_queued ON attempts (optional, priority DESC, id) WHERE state = 'queued';
CREATE UNIQUE INDEX attempts_one_per_subject ON attempts (subject) WHERE repository_id IS NULL;

-- Finished attempts. Columns without a comment are copied from attempts.
CREATE TABLE attempt_history (
    id             BIGINT PRIMARY KEY,
    finding_id     BIGINT NOT NULL,
    goal           TEXT NOT NULL,
    subject        TEXT NOT NULL,
    repository_id  BIGINT,
    repair         TEXT NOT NULL,
    step           TEXT NOT NULL,
    number         INTEGER NOT NULL,
    outcome        TEXT NOT NULL        -- lost if the lease expired, stale if the repair was no longer needed
        CHECK (outcome IN ('succeeded', 'failed', 'cancelled', 'lost', 'stale')),
    plan           JSONB NOT NULL,
    source_id      BIGINT,
    destination_id BIGINT,
    bytes          BIGINT NOT NULL,     -- bytes transferred
    epoch          BIGINT NOT NULL,
    worker         TEXT,
    queued_at      BIGINT NOT NULL,
    started_at     BIGINT,
    finished_at    BIGINT NOT NULL,     -- end time
    message        TEXT NOT NULL        -- result or error message
);
CREATE INDEX attempt_history_by_queueing ON attempt_history (queued_at);
CREATE INDEX attempt_history_by_end ON attempt_history (finished_at);
CREATE INDEX attempt_history_by_finding ON attempt_history (finding_id);
CREATE INDEX attempt_history_by_repository ON attempt_history (repository_id, finished_at);
-- Recent transfers by destination, for fileserver_flows.
CREATE INDEX attempt_history_landed ON attempt_history (destination_id, finished_at, bytes)
    WHERE outcome = 'succeeded' AND step IN ('replicate', 'move');

-- == Goal and repair files ==

-- Sets of goal and repair files. The highest number is in force. Rows are never deleted.
CREATE TABLE revisions (
    number          BIGINT PRIMARY KEY,  -- counts from 1, without gaps
    at              BIGINT NOT NULL,     -- when it was applied
    actor           TEXT NOT NULL,       -- user or token name, or trued for an upgrade
    reason          TEXT NOT NULL,       -- the actor's reason
    summary         TEXT NOT NULL,       -- difference from the previous revision
    builtin_version TEXT                 -- newest version of trued known to ship its built-in files
);

-- File contents, shared by all revisions.
CREATE TABLE definition_texts (
    digest TEXT PRIMARY KEY,  -- BLAKE3 hash of the text
    text   TEXT NOT NULL      -- file contents
);

-- The files of each revision. An operator's file replaces the built-in goal or repair of its name.
CREATE TABLE revision_files (
    revision BIGINT NOT NULL REFERENCES revisions (number),            -- revision number
    origin   TEXT NOT NULL CHECK (origin IN ('builtin', 'operator')),  -- who wrote the file
    path     TEXT NOT NULL,                                            -- goals/<name>.sql or repairs/<name>.toml
    digest   TEXT NOT NULL,                                            -- key of definition_texts
    PRIMARY KEY (revision, path, origin)
);

-- == Exceptions and circuit breakers ==

-- Temporary departures from the policy. A row whose expiry has passed has no effect.
CREATE TABLE exceptions (
    id     BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,  -- exception ID
    kind   TEXT NOT NULL,    -- pause, mute, quota, debug or limit
    target TEXT NOT NULL,    -- the goal, health code, account, reads or limit
    effect TEXT NOT NULL,    -- what it does, as JSON
    author TEXT NOT NULL,    -- user or token name
    reason TEXT NOT NULL,    -- operator's reason
    since  BIGINT NOT NULL,  -- start time
    until  BIGINT,           -- expiry, or NULL for an indefinite pause
    UNIQUE (kind, target)
);

-- Circuit breakers that are tripped, approved, or still releasing their findings.
CREATE TABLE circuit_breakers (
    name        TEXT PRIMARY KEY,              -- for example offline, rack:<name> or goal:<name>
    since       BIGINT NOT NULL,               -- when the breaker tripped
    reason      TEXT NOT NULL,                 -- condition that tripped it
    clear_count BIGINT NOT NULL DEFAULT 0,     -- consecutive evaluations without the condition
    -- operator approval, valid until the condition clears or the goal is edited
    approved_at BIGINT,
    clear_since BIGINT,                        -- when the condition cleared
    tripped     BOOLEAN NOT NULL DEFAULT TRUE  -- whether the breaker blocks repairs
);

-- Findings whose destructive repair was charged to the budget of a goal that is not shipped.
CREATE TABLE destructive_actions (
    finding_id      BIGINT PRIMARY KEY,  -- finding ID
    goal            TEXT NOT NULL,       -- goal name
    digest          TEXT NOT NULL,       -- digest of the goal with its parameters
    revision        BIGINT NOT NULL,     -- the revision in force
    subject         TEXT NOT NULL,       -- the finding's subject
    repository_id   BIGINT,              -- the subject's repository, if any
    step            TEXT NOT NULL,       -- the repair's step
    previous_factor BIGINT,              -- replication factor before it was lowered
    removed_at      BIGINT,              -- when its remove-repository step removed the repository
    confirmed       BOOLEAN NOT NULL,    -- charged to a confirmation, not to the daily budget
    at              BIGINT NOT NULL      -- time of the charge, just before the first attempt
);
CREATE INDEX destructive_actions_daily ON destructive_actions (goal, at) WHERE NOT confirmed;
CREATE INDEX destructive_actions_by_time ON destructive_actions (at);
CREATE INDEX destructive_actions_by_goal ON destructive_actions (goal, finding_id);
