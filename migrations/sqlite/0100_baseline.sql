-- Baseline schema for SQLite. Keep the tables and columns identical on both engines.
--
-- Timestamps are milliseconds since the Unix epoch. Sizes are bytes.
-- Versions below 100 belonged to a pre-release schema, which trued refuses to open.

-- The database's current time. All leases use this clock.
CREATE VIEW clock AS SELECT CAST(unixepoch('subsec') * 1000 AS INTEGER) AS now;

-- == Fleet ==

-- The fleet's identity and checksum key (one row).
CREATE TABLE fleet (
    id              BIGINT PRIMARY KEY CHECK (id = 1),  -- always 1
    fleet_id        TEXT NOT NULL,                    -- identifies the fleet in grants and on fileserver disks
    checksum_key_id BIGINT NOT NULL,                  -- identifies the key and the checksum format
    checksum_key    BLOB NOT NULL,                    -- 32 secret bytes
    created_at      BIGINT NOT NULL                   -- creation time
);

-- Fleet-wide settings that operators change at run time (one row).
CREATE TABLE fleet_settings (
    id                         BIGINT PRIMARY KEY CHECK (id = 1),  -- always 1
    backup_store               TEXT,                             -- the controllers' backup.url, or NULL if backups are disabled
    backup_store_since         BIGINT NOT NULL DEFAULT 0,        -- when backup_store last changed
    lfs_store                  TEXT,                             -- the controllers' lfs.url, or NULL if LFS is disabled
    lfs_suspect_since          BIGINT NOT NULL DEFAULT 0,        -- when lfs_store last changed or lost an object
    default_replication_factor BIGINT NOT NULL                   -- for new repositories
        CHECK (default_replication_factor BETWEEN 1 AND 64)
);
INSERT INTO fleet_settings (id, default_replication_factor) VALUES (1, 3);

-- Named integers:
--   repository_id                        highest repository ID allocated
--   repository_id_origin                 repository IDs are milliseconds since this time (2025-01-01)
--   repositories, replicas, fileservers  row counts, maintained by triggers
--   replicas@<fileserver ID>             replicas per fileserver, maintained by triggers
--   scan_after, scan_until, scan_at      ID range and start time of the background scan's batch
--   scan_drift                           discrepancies found by the background scan
--   population_corrections               row count corrections; invalidates older recounts
--   goals_removed_at                     when a goal was last removed
CREATE TABLE counters (
    name  TEXT PRIMARY KEY,  -- counter name
    value BIGINT NOT NULL    -- current value
);
INSERT INTO counters (name, value) VALUES
    ('repository_id', 0), ('repository_id_origin', 1735689600000),
    ('repositories', 0), ('replicas', 0), ('fileservers', 0),
    ('scan_after', 0), ('scan_until', 0), ('scan_at', 0), ('scan_drift', 0),
    ('population_corrections', 0);

-- Failure domains.
CREATE TABLE racks (
    id   INTEGER PRIMARY KEY AUTOINCREMENT,  -- rack ID
    name TEXT NOT NULL UNIQUE              -- rack name
);

-- Storage servers, with the latest status reported by their agents.
CREATE TABLE fileservers (
    id                     INTEGER PRIMARY KEY AUTOINCREMENT,  -- fileserver ID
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
    capacity               BIGINT NOT NULL DEFAULT 0,        -- bytes the agent may use, 0 before its first heartbeat
    disk_used              BIGINT NOT NULL DEFAULT 0,        -- bytes used
    disk_free              BIGINT NOT NULL DEFAULT 0,        -- bytes available for new replicas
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
    self_test_error        TEXT,                             -- failure reported by the agent's self-test
    seen_at                BIGINT,                           -- time of the last heartbeat
    -- capacity and usage cover the whole disk, not only repositories
    whole_disk             BOOLEAN NOT NULL DEFAULT FALSE,
    drain_since            BIGINT,                           -- start of the evacuation
    drain_replicas         BIGINT,                           -- replica count at the start of the evacuation
    drain_left             BIGINT,                           -- replicas remaining at the last count
    drain_moved_at         BIGINT,                           -- when drain_left last changed, to detect a stall
    -- when an operator declared the fileserver permanently lost
    lost_at                BIGINT,
    locks_removed          BIGINT NOT NULL DEFAULT 0,        -- stale git lock files removed by the agent
    bytes_per_second       BIGINT NOT NULL DEFAULT 0,        -- the agent's limit on replica transfers, or 0
    -- whether placement may choose this fileserver, ignoring free space
    accepts_replicas       BOOLEAN GENERATED ALWAYS AS (
        intent = 'serve' AND health = 'online' AND counts_for_replication AND empty_since IS NULL
        AND weight > 0 AND capacity > 0) VIRTUAL,
    -- agent_version as major * 10^12 + minor * 10^6 + patch
    agent_version_number   BIGINT GENERATED ALWAYS AS (
        min(abs(CAST(agent_version AS INTEGER)), 999999) * 1000000000000
        + min(abs(CAST(substr(ltrim(agent_version, '0123456789'), 2) AS INTEGER)), 999999) * 1000000
        + min(abs(CAST(substr(ltrim(substr(ltrim(agent_version, '0123456789'), 2), '0123456789'), 2)
                       AS INTEGER)), 999999)) VIRTUAL,
    -- git_version in the same form
    git_version_number     BIGINT GENERATED ALWAYS AS (
        min(abs(CAST(git_version AS INTEGER)), 999999) * 1000000000000
        + min(abs(CAST(substr(ltrim(git_version, '0123456789'), 2) AS INTEGER)), 999999) * 1000000
        + min(abs(CAST(substr(ltrim(substr(ltrim(git_version, '0123456789'), 2), '0123456789'), 2)
                       AS INTEGER)), 999999)) VIRTUAL
);

-- Labels that operators attach to fileservers, for goals to select on.
CREATE TABLE fileserver_labels (
    fileserver_id BIGINT NOT NULL REFERENCES fileservers (id) ON DELETE CASCADE,  -- fileserver
    key           TEXT NOT NULL,  -- label key
    value         TEXT NOT NULL,  -- label value, possibly empty
    PRIMARY KEY (fileserver_id, key)
) WITHOUT ROWID;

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
-- addresses. Read it through the view traffic.
CREATE TABLE traffic_minutes (
    minute        BIGINT NOT NULL,  -- start of the minute in which the requests ended
    fileserver_id BIGINT NOT NULL,  -- fileserver that served them
    dimension     TEXT NOT NULL,    -- repository, user, address or operation
    name          TEXT NOT NULL,    -- repository ID, user, address or operation
    bucket        BIGINT NOT NULL,  -- the agent's ID for these totals; a restart begins new ones
    repository_id BIGINT,           -- NULL for other dimensions
    requests      BIGINT NOT NULL,  -- number of requests
    cpu_ms        BIGINT NOT NULL,  -- CPU time of git
    bytes         BIGINT NOT NULL,  -- bytes sent and received
    wait_ms       BIGINT NOT NULL,  -- time in the admission queue
    cache_hits    BIGINT NOT NULL,  -- requests served from the fetch cache
    queued        BIGINT NOT NULL,  -- requests that were queued
    shed          BIGINT NOT NULL,  -- requests that were shed
    PRIMARY KEY (minute, fileserver_id, dimension, name, bucket)
) WITHOUT ROWID;
-- Fleet-wide totals skip the far more numerous rows of repositories, users and addresses.
-- The index includes the measures, because a lookup of each row would be several times slower.
CREATE INDEX traffic_operations
    ON traffic_minutes (minute, requests, cpu_ms, bytes, wait_ms, cache_hits, queued, shed)
    WHERE dimension = 'operation';
CREATE INDEX traffic_by_repository ON traffic_minutes (repository_id, minute)
    WHERE repository_id IS NOT NULL;

-- Permission to stop a fileserver. Later requests treat a leased fileserver as stopped.
CREATE TABLE maintenance_leases (
    fileserver_id BIGINT PRIMARY KEY REFERENCES fileservers (id),  -- fileserver that may stop
    until         BIGINT NOT NULL,                  -- expiry
    actor         TEXT NOT NULL,                    -- requester
    reason        TEXT                              -- operator's reason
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
    public_key BLOB NOT NULL,     -- Ed25519, 32 bytes
    next_public_key BLOB,  -- during a rotation, replaces public_key at its first use
    created_at BIGINT NOT NULL,   -- registration time
    started_at BIGINT,            -- start of the current run
    seen_at    BIGINT,            -- time of the last heartbeat
    saturation TEXT,              -- the limit that last caused the rejection of a Git client
    saturated_at BIGINT,          -- when saturation was last reported
    key_error  TEXT,              -- why the last update of an agent's trusted keys failed
    key_error_at BIGINT,          -- time of that update
    lfs_store_error TEXT,         -- why it could not use the LFS store at its last heartbeat
    backup_store_error TEXT,      -- the same for the backup store
    redis_error TEXT,             -- the same for Redis
    revoked_at BIGINT             -- when the key was revoked
);

-- API tokens. Only hashes are stored.
CREATE TABLE tokens (
    name       TEXT PRIMARY KEY,                 -- actor name in the audit log
    hash       BLOB NOT NULL UNIQUE,             -- SHA-256 of the token
    role       TEXT NOT NULL CHECK (role IN ('viewer', 'operator', 'admin')),  -- access level
    created_at BIGINT NOT NULL,                  -- creation time
    created_by TEXT NOT NULL,                    -- creator
    expires_at BIGINT,                           -- expiry, or NULL if valid until revoked
    used_at    BIGINT,                           -- last use, accurate to ten minutes
    revoked_at BIGINT                            -- when the token was revoked
);

-- Tokens with which components join the fleet. Only hashes are stored.
CREATE TABLE join_tokens (
    name       TEXT PRIMARY KEY,           -- token name
    hash       BLOB NOT NULL UNIQUE,       -- SHA-256 of the token
    role       TEXT NOT NULL CHECK (role IN ('controller', 'worker', 'router', 'agent')),  -- role that may join
    uses       BIGINT NOT NULL DEFAULT 0,  -- components that have joined
    max_uses   BIGINT NOT NULL,            -- components that may join
    created_at BIGINT NOT NULL,            -- creation time
    created_by TEXT NOT NULL,              -- creator
    expires_at BIGINT NOT NULL,            -- expiry
    revoked_at BIGINT                      -- when the token was revoked
);

-- Tokens of Git clients. Only hashes are stored.
CREATE TABLE git_tokens (
    name        TEXT PRIMARY KEY,       -- token name
    hash        BLOB NOT NULL UNIQUE,   -- SHA-256 of the token
    user_name   TEXT NOT NULL,          -- user recorded for pushes
    permissions TEXT NOT NULL,          -- read and write repository patterns
    created_at  BIGINT NOT NULL,        -- creation time
    created_by  TEXT NOT NULL,          -- creator
    expires_at  BIGINT,                 -- expiry, or NULL if valid until revoked
    used_at     BIGINT,                 -- last use, accurate to ten minutes
    revoked_at  BIGINT                  -- when the token was revoked
);

-- Public keys of SSH clients.
CREATE TABLE ssh_keys (
    fingerprint TEXT PRIMARY KEY,  -- as printed by ssh-keygen -l: SHA256:...
    algorithm   TEXT NOT NULL,     -- key type, such as ssh-ed25519
    comment     TEXT NOT NULL,     -- comment in the public key file
    user_name   TEXT NOT NULL,     -- user recorded for pushes
    permissions TEXT NOT NULL,     -- read and write repository patterns
    created_at  BIGINT NOT NULL,   -- creation time
    created_by  TEXT NOT NULL,     -- creator
    expires_at  BIGINT,            -- expiry, or NULL if valid until removed
    used_at     BIGINT             -- last use, accurate to ten minutes
);

-- Random keys that all routers share.
CREATE TABLE secrets (
    name  TEXT PRIMARY KEY,  -- purpose of the key
    value BLOB NOT NULL      -- 32 bytes
);

-- The routing rules for reads. At most one row.
CREATE TABLE routing_rules (
    id     BIGINT PRIMARY KEY CHECK (id = 1),  -- always 1
    rules  TEXT NOT NULL,    -- the file as the operator wrote it
    set_at BIGINT NOT NULL,  -- time of the last change
    set_by TEXT NOT NULL,    -- operator
    reason TEXT NOT NULL     -- the operator's reason
);

-- Temporary overrides of quotas. Expired rows are deleted when the next override is set.
CREATE TABLE quota_overrides (
    dimension  TEXT NOT NULL,    -- repository, user or address
    name       TEXT NOT NULL,    -- the user, the address, or the repository's ID in decimal
    percent    BIGINT NOT NULL CHECK (percent BETWEEN 0 AND 100),  -- share of each fileserver
    expires_at BIGINT NOT NULL,  -- when the default applies again
    set_by     TEXT NOT NULL,    -- operator
    reason     TEXT NOT NULL,    -- the operator's reason
    PRIMARY KEY (dimension, name)
);

-- Temporary rules that log, delay or fail reads. Expired rows are deleted when a rule is added.
CREATE TABLE debug_rules (
    id         INTEGER PRIMARY KEY AUTOINCREMENT,  -- rule ID
    definition TEXT NOT NULL,    -- conditions and action, as JSON
    expires_at BIGINT NOT NULL,  -- when the rule stops applying
    set_by     TEXT NOT NULL,    -- operator
    reason     TEXT NOT NULL     -- the operator's reason
);

-- Web UI sessions. Expired rows are deleted at the next login.
CREATE TABLE sessions (
    hash       BLOB PRIMARY KEY,                 -- SHA-256 of the cookie value
    token      TEXT NOT NULL REFERENCES tokens (name) ON DELETE CASCADE,  -- token used to log in
    expires_at BIGINT NOT NULL                   -- expiry
);

-- The restricted PostgreSQL role that evaluates goals, maintained by `trued migrate`.
-- Without a row, goals run read-only as the main role. Unused on SQLite.
CREATE TABLE goals_role (
    id                BIGINT PRIMARY KEY CHECK (id = 1),  -- always 1
    role              TEXT NOT NULL,                    -- role name: trued_goals_<database OID>
    password          TEXT,                             -- NULL if the configuration supplies the URL
    checked_at        BIGINT NOT NULL,                  -- when the role's privileges were last verified
    excess_privileges TEXT NOT NULL                     -- descriptions of privileges beyond reading
);

-- Changes made by operators.
CREATE TABLE audit_log (
    id      INTEGER PRIMARY KEY AUTOINCREMENT,  -- entry ID
    at      BIGINT NOT NULL,                  -- time of the change
    actor   TEXT NOT NULL,                    -- user or token name
    action  TEXT NOT NULL,                    -- for example fileserver.quiesce
    subject TEXT NOT NULL,                    -- name of the changed object
    reason  TEXT,                             -- operator's reason
    detail  TEXT                              -- old and new values
);
-- An expired or revoked token is kept while the log attributes changes to it.
CREATE INDEX audit_log_by_actor ON audit_log (actor);

-- == Repositories and replicas ==

-- Repositories, with the authoritative version and checksum of their refs.
CREATE TABLE repositories (
    id                  BIGINT PRIMARY KEY,               -- derived from the clock, never reused
    name                TEXT NOT NULL UNIQUE,             -- name in URLs, or @<id> after removal
    kind                TEXT NOT NULL DEFAULT 'repository',  -- reserved, always repository
    object_format       TEXT NOT NULL DEFAULT 'sha1'      -- Git hash algorithm
        CHECK (object_format IN ('sha1', 'sha256')),
    -- size of the largest replica at the last push, verification or transfer
    bytes               BIGINT NOT NULL DEFAULT 0,
    replication_factor  BIGINT NOT NULL DEFAULT 3         -- desired number of replicas
        CHECK (replication_factor BETWEEN 1 AND 64),
    -- replicas that vote on a push (write quorum = voter_count / 2 + 1)
    voter_count         BIGINT NOT NULL DEFAULT 3
        CHECK (voter_count BETWEEN 1 AND 64),
    replica_count       BIGINT NOT NULL DEFAULT 0,        -- rows in replicas, maintained by triggers
    rack_count          BIGINT NOT NULL DEFAULT 0,        -- distinct racks of those rows, maintained by triggers
    version             BIGINT NOT NULL DEFAULT 0,        -- incremented by each committed batch of pushes
    checksum            BLOB,                             -- authoritative checksum, 32 bytes
    checksum_key        BIGINT,                           -- ID of the checksum's key
    push_epoch          BIGINT NOT NULL DEFAULT 0,        -- highest epoch issued to a push
    repair_epoch        BIGINT NOT NULL DEFAULT 0,        -- highest epoch issued to a repair
    write_lock_until    BIGINT,                           -- pushes are rejected until this time
    write_lock_reason   TEXT,                             -- message shown to the client
    created_at          BIGINT NOT NULL,                  -- creation time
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
    full_backup_from    BIGINT NOT NULL DEFAULT 0,        -- chains begun at a lower backup_changes are not extended
    -- Last comparison of lfs_objects with the stores. 0 while one is requested, and NULL if the
    -- repository has no LFS objects.
    lfs_verified_at     BIGINT,
    CHECK ((checksum IS NULL) = (checksum_key IS NULL))
);
CREATE INDEX repositories_miscounted ON repositories (id) WHERE miscounted;
CREATE INDEX repositories_shares_rack ON repositories (id) WHERE shares_rack;
CREATE INDEX repositories_backup_due ON repositories (backup_due_since)
    WHERE backup_due_since IS NOT NULL;
CREATE INDEX repositories_lfs_verify_order ON repositories (lfs_verified_at)
    WHERE lfs_verified_at IS NOT NULL;
CREATE INDEX repositories_removed ON repositories (id) WHERE removed_at IS NOT NULL;
CREATE INDEX repositories_removed_name ON repositories (removed_name) WHERE removed_name IS NOT NULL;
-- Gives the replication factor without reading the row: it is 3 unless listed here.
CREATE INDEX repositories_custom_factor ON repositories (id, replication_factor)
    WHERE replication_factor <> 3;

-- Labels that operators attach to repositories, for goals to select on. Kept until the purge.
CREATE TABLE repository_labels (
    repository_id BIGINT NOT NULL REFERENCES repositories (id) ON DELETE CASCADE,  -- repository
    key           TEXT NOT NULL,  -- label key
    value         TEXT NOT NULL,  -- label value, possibly empty
    PRIMARY KEY (repository_id, key)
) WITHOUT ROWID;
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
    repair_epoch  BIGINT NOT NULL DEFAULT 0  -- highest epoch issued to a repair
);
CREATE INDEX tombstones_backup_due ON tombstones (backup_due_since) WHERE backup_due_since IS NOT NULL;

-- Chains in the backup store: a full backup and its increments. They outlive their repository.
CREATE TABLE backup_chains (
    id            INTEGER PRIMARY KEY AUTOINCREMENT,  -- higher for newer chains
    repository_id BIGINT NOT NULL,            -- repository
    chain         BIGINT NOT NULL,            -- ID in the store: the time of the full backup
    base_changes  BIGINT NOT NULL DEFAULT 0,  -- repositories.backup_changes at the full backup
    points        BIGINT NOT NULL DEFAULT 0,  -- backup points, or 0 if the chain was found in the store
    bytes         BIGINT NOT NULL DEFAULT 0,  -- size of all points, without LFS objects
    version       BIGINT NOT NULL DEFAULT 0,  -- repository version at the last point
    backed_up_at  BIGINT NOT NULL DEFAULT 0,  -- time of the last point
    verified_at   BIGINT NOT NULL DEFAULT 0,  -- last trial restore, or 0 if none has run or it failed
    error         TEXT,                       -- why the last trial restore failed
    superseded_at BIGINT,                     -- start of the retention, or NULL for the current chain
    UNIQUE (repository_id, chain)
);
CREATE INDEX backup_chains_verify_order ON backup_chains (verified_at) WHERE superseded_at IS NULL;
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
) WITHOUT ROWID;
CREATE INDEX lfs_objects_by_state ON lfs_objects (state, checked_at);
CREATE INDEX lfs_objects_scrub_order ON lfs_objects (repository_id, state, checked_at);

-- Removals and undeletes that have yet to be recorded next to a replica on disk.
CREATE TABLE removal_markers (
    repository_id BIGINT NOT NULL,   -- repository
    fileserver_id BIGINT NOT NULL,   -- fileserver that has not stored the marker yet
    removed       BOOLEAN NOT NULL,  -- false after an undelete
    changed_at    BIGINT NOT NULL,   -- time of the removal or undelete
    version       BIGINT NOT NULL,   -- repository version at that time
    PRIMARY KEY (repository_id, fileserver_id)
);

-- Imports and creations in progress.
CREATE TABLE imports (
    id                 BIGINT PRIMARY KEY,               -- reserved repository ID
    name               TEXT NOT NULL UNIQUE,             -- reserved name
    object_format      TEXT NOT NULL CHECK (object_format IN ('sha1', 'sha256')),  -- Git hash algorithm
    replication_factor BIGINT NOT NULL                   -- desired number of replicas
        CHECK (replication_factor BETWEEN 1 AND 64),
    bytes              BIGINT NOT NULL,                  -- size estimated by the client
    fileserver_ids     TEXT NOT NULL,                    -- fileservers chosen by placement
    created_at         BIGINT NOT NULL                   -- start time
);

-- One repository on one fileserver.
CREATE TABLE replicas (
    repository_id     BIGINT NOT NULL REFERENCES repositories (id),  -- repository
    fileserver_id     BIGINT NOT NULL REFERENCES fileservers (id),  -- fileserver
    -- a leaving replica serves reads and votes, but does not count for replication
    state             TEXT NOT NULL
        CHECK (state IN ('creating', 'live', 'leaving', 'removing')),
    version           BIGINT,                           -- last known version
    checksum          BLOB,                             -- NULL if unknown or corrupt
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
    copied_from       BIGINT,                           -- source fileserver while creating, so a retry can resume
    CHECK ((checksum IS NULL) = (checksum_key IS NULL)),
    PRIMARY KEY (repository_id, fileserver_id)
) WITHOUT ROWID;
CREATE INDEX replicas_by_fileserver ON replicas (fileserver_id, repository_id);
CREATE INDEX replicas_not_in_sync ON replicas (repository_id, fileserver_id) WHERE NOT in_sync;
CREATE INDEX replicas_not_live ON replicas (repository_id, fileserver_id) WHERE state <> 'live';
CREATE INDEX replicas_leaving ON replicas (fileserver_id, bytes) WHERE state IN ('leaving', 'removing');
-- Repack candidates. A goal with lower thresholds scans the table instead.
CREATE INDEX replicas_unpacked ON replicas (repository_id, fileserver_id)
    WHERE packs > 20 OR loose > 2000 OR (bytes > 67108864 AND NOT indexed);
-- Verification and scrub order per fileserver. Unverified replicas sort first. An unscrubbed replica
-- counts from its creation, spread over the preceding hour to break ties.
-- The always-true conditions keep other queries on the narrower replicas_by_fileserver.
CREATE INDEX replicas_verify_order ON replicas (fileserver_id, COALESCE(verified_at, repository_id))
    WHERE COALESCE(verified_at, repository_id) IS NOT NULL;
CREATE INDEX replicas_scrub_order
    ON replicas (fileserver_id, COALESCE(scrubbed_at, state_since - repository_id % 3600000))
    WHERE COALESCE(scrubbed_at, state_since - repository_id % 3600000) IS NOT NULL;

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
    lfs_warning   TEXT                        -- describes LFS objects that could not be copied
);
CREATE INDEX mirrors_due ON mirrors (due_at);

-- Credentials for the upstreams of mirrors.
CREATE TABLE mirror_credentials (
    repository_id BIGINT PRIMARY KEY REFERENCES mirrors (repository_id) ON DELETE CASCADE,  -- mirror
    credentials   TEXT NOT NULL  -- JSON with the secrets in plain text
);

-- Pending operator requests to make one replica authoritative.
CREATE TABLE adoptions (
    repository_id BIGINT PRIMARY KEY,  -- repository
    fileserver_id BIGINT NOT NULL,     -- fileserver of the chosen replica
    requested_at  BIGINT NOT NULL      -- request time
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
    id            INTEGER PRIMARY KEY AUTOINCREMENT,  -- push ID
    repository_id BIGINT NOT NULL REFERENCES repositories (id),  -- repository
    state         TEXT NOT NULL CHECK (state IN ('open', 'batched', 'committed', 'aborted')),  -- outcome; a batched push will share that of the open one
    base_version  BIGINT NOT NULL,                  -- repository version before the push
    epoch         BIGINT NOT NULL,                  -- push epoch, raised by recovery
    router        TEXT NOT NULL,                    -- coordinating router
    pusher        TEXT NOT NULL DEFAULT '',         -- user who pushed, or operator who changed the refs
    commands      TEXT NOT NULL,                    -- ref updates, with old and new values
    new_checksum  BLOB,                             -- expected checksum after the push
    voters        TEXT NOT NULL,                    -- IDs of the voting fileservers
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

-- Webhooks that get push events. Controllers add rows, and only an operator deletes them.
CREATE TABLE push_subscriptions (
    webhook TEXT PRIMARY KEY  -- name in the configuration
);

-- Undelivered push events. They outlive the push and the repository, so there are no foreign keys.
CREATE TABLE push_events (
    id            INTEGER PRIMARY KEY AUTOINCREMENT,  -- orders a repository's events
    webhook       TEXT NOT NULL,              -- receiver
    repository_id BIGINT NOT NULL,            -- repository
    repository    TEXT NOT NULL,              -- its name at the time of the push
    push_id       BIGINT,                     -- push, or NULL for an adoption
    version       BIGINT NOT NULL,            -- repository version after the push
    pusher        TEXT NOT NULL,              -- user who pushed; empty for an update by the server
    commands      TEXT NOT NULL,              -- the first 1,000 ref updates, as JSON
    truncated     BOOLEAN NOT NULL,           -- commands omits some updates
    created_at    BIGINT NOT NULL,            -- commit time
    due_at        BIGINT,                     -- next attempt; NULL behind an earlier event of the repository
    failures      BIGINT NOT NULL DEFAULT 0,  -- failed attempts
    error         TEXT                        -- cause of the last failure
);
CREATE INDEX push_events_by_repository ON push_events (webhook, repository_id, id);
CREATE INDEX push_events_due ON push_events (webhook, due_at, id) WHERE due_at IS NOT NULL;

-- == Row counts ==

-- These triggers fire only on inserts and deletes, so pushes never contend on counters.
CREATE TRIGGER replicas_inserted AFTER INSERT ON replicas BEGIN
    UPDATE repositories
       SET replica_count = replica_count + 1,
           rack_count = (SELECT count(DISTINCT f.rack_id) FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id
                          WHERE r.repository_id = NEW.repository_id)
     WHERE id = NEW.repository_id;
    UPDATE counters SET value = value + 1 WHERE name = 'replicas';
END;
CREATE TRIGGER replicas_deleted AFTER DELETE ON replicas BEGIN
    UPDATE repositories
       SET replica_count = replica_count - 1,
           rack_count = (SELECT count(DISTINCT f.rack_id) FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id
                          WHERE r.repository_id = OLD.repository_id)
     WHERE id = OLD.repository_id;
    UPDATE counters SET value = value - 1 WHERE name = 'replicas';
END;
CREATE TRIGGER repositories_inserted AFTER INSERT ON repositories BEGIN
    UPDATE counters SET value = value + 1 WHERE name = 'repositories';
END;
CREATE TRIGGER repositories_deleted AFTER DELETE ON repositories BEGIN
    UPDATE counters SET value = value - 1 WHERE name = 'repositories';
END;
CREATE TRIGGER fileservers_inserted AFTER INSERT ON fileservers BEGIN
    UPDATE counters SET value = value + 1 WHERE name = 'fileservers';
END;
CREATE TRIGGER fileservers_deleted AFTER DELETE ON fileservers BEGIN
    UPDATE counters SET value = value - 1 WHERE name = 'fileservers';
END;
CREATE TRIGGER fileserver_count_inserted AFTER INSERT ON replicas BEGIN
    INSERT INTO counters (name, value) VALUES ('replicas@' || NEW.fileserver_id, 1)
        ON CONFLICT (name) DO UPDATE SET value = value + 1;
END;
CREATE TRIGGER fileserver_count_deleted AFTER DELETE ON replicas BEGIN
    UPDATE counters SET value = value - 1 WHERE name = 'replicas@' || OLD.fileserver_id;
END;

-- == Goals and findings ==

-- The live_candidates view plus the background scan's current batch. Goals join this table rather
-- than the view, because the planner has statistics for it.
CREATE TABLE candidates (
    repository_id        BIGINT PRIMARY KEY,              -- repository that may violate a placement goal
    -- only the background scan found a violation, so the row is retained
    drift                BOOLEAN NOT NULL DEFAULT FALSE,
    -- see live_candidates. False with drift and in the scan's batch
    single_fault         BOOLEAN NOT NULL DEFAULT FALSE,
    faulty_fileserver_id BIGINT,                          -- fileserver of the unhealthy replica, if single_fault
    replication_factor   INTEGER,                         -- copied from repositories, if single_fault
    replica_count        INTEGER                          -- copied from repositories, if single_fault
);

-- The latest result of each goal.
CREATE TABLE goal_states (
    goal               TEXT PRIMARY KEY,                -- goal name
    state              TEXT NOT NULL                    -- unknown if the last evaluation failed or none has run
        CHECK (state IN ('met', 'unmet', 'unknown')),
    findings           BIGINT NOT NULL DEFAULT 0,       -- rows returned by the last successful evaluation
    evaluated_at       BIGINT,                          -- start of the last evaluation
    finished_at        BIGINT,                          -- start of the last successful evaluation
    duration_ms        BIGINT,                          -- duration of the last evaluation
    error              TEXT,                            -- why the state is unknown
    failures           BIGINT NOT NULL DEFAULT 0,       -- consecutive failed evaluations
    file_error         TEXT,                            -- why the file on disk is not in use
    digest             TEXT,                            -- digest of the running definition
    -- subjects examined. Once above 0, an evaluation that examines none fails
    population         BIGINT,
    finished_count     BIGINT NOT NULL DEFAULT 0,       -- number of successful evaluations
    is_lower_bound     BOOLEAN NOT NULL DEFAULT FALSE,  -- there may be more findings than were counted
    -- digest of the last definition (and, after a +, overrides) that completed
    completed_digest   TEXT,
    -- digest of an edit that was rolled back because it never completed
    rolled_back_digest TEXT,
    rolled_back_at     BIGINT,                          -- time of that rollback
    text               TEXT                             -- running definition, used at startup if the file is invalid
);

-- Evaluation history.
CREATE TABLE evaluations (
    id             INTEGER PRIMARY KEY AUTOINCREMENT,  -- evaluation ID
    goal           TEXT NOT NULL,                    -- goal name
    started_at     BIGINT NOT NULL,                  -- snapshot time
    duration_ms    BIGINT NOT NULL,                  -- time to the last row
    findings       BIGINT NOT NULL,                  -- rows returned
    opened         BIGINT NOT NULL,                  -- new subjects
    closed         BIGINT NOT NULL,                  -- subjects no longer returned
    changed        BIGINT NOT NULL,                  -- subjects with a different priority, reason or evidence
    error          TEXT,                             -- why the evaluation failed, in which case it changed nothing
    is_lower_bound BOOLEAN NOT NULL DEFAULT FALSE    -- there may be more findings than were counted
);
CREATE INDEX evaluations_by_goal ON evaluations (goal, id);
CREATE INDEX evaluations_by_start ON evaluations (started_at);
CREATE INDEX evaluations_unmet ON evaluations (goal, started_at) WHERE findings > 0;

-- Open findings. A finding is waiting (backing off, awaiting an evaluation, or report-only), ready,
-- running, held (by a circuit breaker or pause) or stuck (needs an operator).
CREATE TABLE findings (
    id                  INTEGER PRIMARY KEY AUTOINCREMENT,  -- finding ID
    goal                TEXT NOT NULL,                    -- goal name
    subject             TEXT NOT NULL,                    -- repository:12, replica:12:3, fileserver:3 or key:<text>
    repository_id       BIGINT,                           -- the subject's repository, if any
    fileserver_id       BIGINT,                           -- the subject's fileserver, if any
    repair              TEXT,                             -- repair name, or NULL if report-only
    -- -1 for last replicas, 0 for general work, otherwise a fileserver ID
    priority_class      BIGINT NOT NULL,
    priority            INTEGER NOT NULL,                 -- 0 to 999, higher runs first
    reason              TEXT,                             -- description returned by the goal
    hints               TEXT NOT NULL,                    -- planning hints returned by the goal
    evidence            TEXT NOT NULL,                    -- all other columns returned by the goal
    opened_at           BIGINT NOT NULL,                  -- when first returned
    opened_evaluation   BIGINT NOT NULL,                  -- ID of the evaluation that first returned it
    state               TEXT NOT NULL                     -- scheduling state
        CHECK (state IN ('waiting', 'ready', 'running', 'held', 'stuck')),
    deferral            TEXT,                             -- why the repair is waiting
    tries               INTEGER NOT NULL DEFAULT 0,       -- failed attempts
    ineffective         INTEGER NOT NULL DEFAULT 0,       -- successful attempts that did not resolve the finding
    waited_ms           BIGINT NOT NULL DEFAULT 0,        -- how long consecutive attempts could not proceed
    -- end of a successful attempt, until the next evaluation checks it
    repaired_at         BIGINT,
    next_at             BIGINT NOT NULL,                  -- earliest time of the next attempt
    held_by             TEXT,                             -- circuit breaker that blocks the repair
    eligible_evaluation BIGINT,                           -- goal_states.finished_count at which the repair may start
    retried_at          BIGINT,                           -- time of the last manual retry. Earlier attempts are ignored
    bumped              INTEGER,                          -- priority set by an operator
    UNIQUE (goal, subject)
);
-- Every step of a repair rewrites the row and its index entries, so keep these indexes partial.
CREATE INDEX findings_repaired ON findings (goal, ineffective) WHERE repaired_at IS NOT NULL;
CREATE INDEX findings_due ON findings (next_at)
    WHERE state = 'waiting' AND repair IS NOT NULL AND repaired_at IS NULL;
CREATE INDEX findings_by_repository ON findings (repository_id);
CREATE INDEX findings_held ON findings (held_by, id) WHERE state = 'held';
CREATE INDEX findings_eligible ON findings (goal, eligible_evaluation)
    WHERE eligible_evaluation IS NOT NULL;
-- Last replicas become ready first, however many other findings are due.
CREATE INDEX findings_due_last ON findings (next_at)
    WHERE state = 'waiting' AND repair IS NOT NULL AND repaired_at IS NULL AND priority_class = -1;
-- The last three columns let a filtered backlog skip other findings without reading their rows.
CREATE INDEX findings_by_urgency ON findings (priority DESC, id, goal, fileserver_id, state)
    WHERE repair IS NOT NULL;
CREATE INDEX findings_deferred ON findings (goal, id) WHERE state = 'ready' AND deferral IS NOT NULL;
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
    evidence      TEXT NOT NULL,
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
    id             INTEGER PRIMARY KEY AUTOINCREMENT,  -- attempt ID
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
    plan           TEXT NOT NULL,                    -- complete repair plan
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
CREATE INDEX attempts_by_lease ON attempts (lease_until) WHERE state = 'running';
CREATE INDEX attempts_started ON attempts (queued_at);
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
    plan           TEXT NOT NULL,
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

-- The last valid definition of each repair, used at startup if its file is invalid. Repairs that
-- run a program are never stored, so the database cannot make a worker execute one.
CREATE TABLE repair_definitions (
    repair TEXT PRIMARY KEY,  -- repair name
    text   TEXT NOT NULL      -- file contents
);

-- == Overrides and circuit breakers ==

-- Runtime overrides of goal settings.
CREATE TABLE goal_settings (
    goal   TEXT NOT NULL,    -- goal name
    name   TEXT NOT NULL,    -- header key, or param.<name>
    value  TEXT NOT NULL,    -- value in goal file syntax
    actor  TEXT NOT NULL,    -- user or token name
    reason TEXT NOT NULL,    -- operator's reason
    at     BIGINT NOT NULL,  -- time of the change
    PRIMARY KEY (goal, name)
);

-- Runtime overrides of repair limits.
CREATE TABLE limits (
    name   TEXT PRIMARY KEY,  -- <repair>.<limit> or fleet.in_flight
    value  BIGINT NOT NULL,   -- effective limit
    actor  TEXT NOT NULL,     -- user or token name
    at     BIGINT NOT NULL,   -- time of the change
    reason TEXT               -- operator's reason
);

-- Paused goals and muted health codes.
CREATE TABLE pauses (
    name   TEXT PRIMARY KEY,  -- goal:<name>, health:<CODE> or health:GOAL_UNMET:<name>
    actor  TEXT NOT NULL,     -- user or token name
    reason TEXT NOT NULL,     -- operator's reason
    until  BIGINT,            -- expiry, or NULL if indefinite
    at     BIGINT NOT NULL    -- start time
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

-- == Views for goals ==

-- docs/reference/goal-views.md documents these views. They also contain the query planner tuning,
-- so that goals need none:
--   * Derived columns are correlated subqueries, which run only if a goal uses the column.
--   * NOT IN (SELECT id FROM fileservers ...) is computed once per query, unlike a join.
--   * CROSS JOIN fixes the join order on SQLite.
--   * + 0 and || '' rule out an index that only appears to be selective.

-- A superset of the repositories that violate a placement goal, computed from indexes alone.
--
-- A candidate is single_fault if its replication factor is at least 3, all replicas are live and in
-- distinct racks, and exactly one is unhealthy. The replica count must equal the replication
-- factor, or exceed it by one if the unhealthy replica is on a lost fileserver. After a fileserver
-- failure most candidates are single_fault, and goals can handle them without reading their rows.
--
-- Each anomaly has a weight, and single_fault requires a total of 1. CROSS JOIN makes SQLite start
-- from the few unhealthy fileservers instead of scanning all replicas.
CREATE VIEW live_candidates AS
  SELECT repository_id, single_fault,
         CASE WHEN single_fault THEN fileserver_id END AS faulty_fileserver_id,
         CASE WHEN single_fault THEN replication_factor END AS replication_factor,
         CASE WHEN single_fault THEN replication_factor + more END AS replica_count
    FROM (SELECT g.repository_id, g.fileserver_id, g.more,
                 COALESCE(p.replication_factor, 3) AS replication_factor,
                 g.weight = 1 AND g.more <= g.lost AND COALESCE(p.replication_factor, 3) >= 3 AS single_fault
            FROM (SELECT repository_id, sum(weight) AS weight, max(fileserver_id) AS fileserver_id,
                         max(more) AS more, max(lost) AS lost
                    FROM (SELECT id AS repository_id, CAST(NULL AS BIGINT) AS fileserver_id, 1 AS more, 0 AS lost,
                                 CASE WHEN replica_count = replication_factor + 1 AND rack_count = replica_count
                                      THEN 0 ELSE 2 END AS weight
                            FROM repositories WHERE miscounted
                          UNION ALL SELECT id, NULL, 0, 0, 2 FROM repositories WHERE shares_rack
                          UNION ALL SELECT repository_id, fileserver_id, 0, 0, 1 FROM replicas WHERE NOT in_sync
                          UNION ALL SELECT repository_id, NULL, 0, 0, 2 FROM replicas WHERE state <> 'live'
                          UNION ALL SELECT r.repository_id, f.id, 0,
                                           CASE WHEN NOT f.counts_for_replication AND f.intent IN ('serve', 'quiesce')
                                                THEN 1 ELSE 0 END, 1
                                      FROM fileservers f CROSS JOIN replicas r
                                     WHERE r.fileserver_id = f.id
                                       AND (NOT f.counts_for_replication OR f.health <> 'online')) AS s
                   GROUP BY repository_id) AS g
            LEFT JOIN repositories p ON p.id = g.repository_id AND p.replication_factor <> 3) AS graded;

-- Bytes in transit per fileserver, which disk_used does not reflect yet:
--   arriving  transfers that are queued or running
--   landed    transfers that finished since the last heartbeat
--   leaving   replicas being moved or removed, plus quarantine if whole_disk is set, or else
--             replicas quarantined since the last heartbeat
-- Correlated subqueries force index lookups regardless of planner estimates.
CREATE VIEW fileserver_flows AS
  SELECT f.id AS fileserver_id, CAST(COALESCE(sum(m.arriving), 0) AS BIGINT) AS arriving,
         CAST(COALESCE(sum(m.landed), 0) AS BIGINT) AS landed, CAST(COALESCE(sum(m.leaving), 0) AS BIGINT) AS leaving
    FROM fileservers f
    LEFT JOIN (SELECT destination_id AS fileserver_id, bytes AS arriving, 0 AS landed, 0 AS leaving
                 FROM attempts WHERE step IN ('replicate', 'move')
               UNION ALL
               SELECT g.id, 0, (SELECT sum(h.bytes) FROM attempt_history h
                                 WHERE h.destination_id = g.id AND h.finished_at > g.seen_at - 3000
                                   AND h.finished_at > (SELECT now FROM clock) - 120000
                                   AND h.outcome = 'succeeded' AND h.step IN ('replicate', 'move')), 0
                 FROM fileservers g
               UNION ALL
               SELECT (SELECT d.fileserver_id FROM findings d WHERE d.id = a.finding_id), 0, 0, a.bytes
                 FROM attempts a WHERE a.step = 'move'
               UNION ALL
               SELECT fileserver_id, 0, 0, sum(bytes) FROM replicas WHERE state IN ('leaving', 'removing') GROUP BY fileserver_id
               UNION ALL
               SELECT q.fileserver_id, 0, 0, sum(q.bytes)
                 FROM fileservers g JOIN quarantine q ON q.fileserver_id = g.id WHERE g.whole_disk GROUP BY q.fileserver_id
               UNION ALL
               SELECT q.fileserver_id, 0, 0, q.bytes FROM quarantine q
                WHERE q.since > (SELECT now FROM clock) - 120000
                  AND q.since > (SELECT g.seen_at FROM fileservers g
                                  WHERE g.id = q.fileserver_id AND NOT g.whole_disk)
              ) m ON m.fileserver_id = f.id
   GROUP BY f.id;

-- Disk usage once the transfers and removals in progress have finished. Without that correction,
-- every evaluation would move the same bytes again.
CREATE VIEW fileserver_usage AS
  SELECT f.id AS fileserver_id, f.name AS fileserver, f.rack_id, k.name AS rack,
         f.accepts_replicas, f.capacity,
         CAST(f.disk_used + w.arriving + w.landed - w.leaving AS DOUBLE PRECISION)
           / NULLIF(f.capacity, 0) AS utilization
    FROM fileservers f
    JOIN racks k ON k.id = f.rack_id
    JOIN fileserver_flows w ON w.fileserver_id = f.id;

-- Repositories whose backup is out of date, including removed and purged ones.
CREATE VIEW due_backups AS
  SELECT id AS repository_id, backup_due_since AS due_since, bytes
    FROM repositories WHERE backup_due_since IS NOT NULL
  UNION ALL
  SELECT repository_id, backup_due_since, CAST(0 AS BIGINT)
    FROM tombstones WHERE backup_due_since IS NOT NULL;

-- Chains that may be deleted: those with a newer verified chain, and those of removed repositories.
CREATE VIEW expirable_backup_chains AS
  SELECT c.id, c.repository_id, c.chain, c.bytes, c.superseded_at
    FROM backup_chains c
   WHERE c.superseded_at IS NOT NULL
     AND (EXISTS (SELECT 1 FROM backup_chains n
                   WHERE n.repository_id = c.repository_id AND n.id > c.id AND n.verified_at + 0 > 0)
          OR (SELECT p.id FROM repositories p
               WHERE p.id = c.repository_id AND p.removed_at IS NULL) IS NULL);

-- Replicas that count towards the replication factor.
CREATE VIEW countable_replicas AS
  SELECT r.repository_id, r.fileserver_id,
         (SELECT f.rack_id FROM fileservers f WHERE f.id = r.fileserver_id) AS rack_id,
         r.in_sync, r.out_of_sync_since
    FROM replicas r
   WHERE r.state = 'live'
     AND r.fileserver_id NOT IN (SELECT id FROM fileservers WHERE NOT counts_for_replication);

-- Replicas that can serve the authoritative refs. A suspect fileserver has missed only one
-- heartbeat, so its replicas are included.
CREATE VIEW healthy_replicas AS
  SELECT r.repository_id, r.fileserver_id
    FROM replicas r
   WHERE r.in_sync AND r.state IN ('live', 'leaving')
     AND r.fileserver_id NOT IN (SELECT id FROM fileservers
                                  WHERE health = 'offline' OR empty_since IS NOT NULL);

-- Replicas with derived columns. last_verified and last_scrubbed match the indexes
-- replicas_verify_order and replicas_scrub_order.
CREATE VIEW replica_details AS
  SELECT r.repository_id, r.fileserver_id, p.name AS repository, r.state, r.in_sync,
         r.bytes, r.packs, r.loose, r.indexed, r.verified_at, r.scrubbed_at,
         r.fileserver_id NOT IN (SELECT id FROM fileservers WHERE health <> 'online') AS online,
         COALESCE(r.verified_at, r.repository_id) AS last_verified,
         COALESCE(r.scrubbed_at, r.state_since - r.repository_id % 3600000) AS last_scrubbed,
         (SELECT i.found FROM inventory_drift i
           WHERE i.repository_id = r.repository_id AND i.fileserver_id = r.fileserver_id
             AND i.found <> 'untracked') AS drift,
         (SELECT h.finished_at FROM attempt_history h
           WHERE h.repository_id = r.repository_id AND h.destination_id = r.fileserver_id
             AND h.step = 'repack' AND h.outcome = 'succeeded'
           ORDER BY h.finished_at + 0 DESC LIMIT 1) AS repacked_at
    FROM replicas r
    LEFT JOIN repositories p ON p.id = r.repository_id AND p.removed_at IS NULL;

-- Replica counts of each repository.
--
-- stale_since is the time since which the repository has depended on an out-of-sync replica. A
-- replica is ignored once enough better ones exist to meet the replication factor.
CREATE VIEW repository_redundancy AS
  SELECT p.id AS repository_id, p.name AS repository, p.bytes, p.created_at,
         p.checksum IS NOT NULL AS initialized, p.replication_factor,
         (SELECT count(*) FROM replicas r
           WHERE r.repository_id = p.id AND r.state IN ('live', 'leaving')) AS complete_count,
         (SELECT count(*) FROM replicas r
           WHERE r.repository_id = p.id AND r.state IN ('live', 'leaving') AND r.in_sync
             AND r.fileserver_id NOT IN (SELECT id FROM fileservers
                                          WHERE empty_since IS NOT NULL)) AS intact_count,
         (SELECT count(*) FROM healthy_replicas r WHERE r.repository_id = p.id) AS healthy_count,
         (SELECT count(*) FROM countable_replicas r
           WHERE r.repository_id = p.id) AS countable_count,
         (SELECT count(*) FROM countable_replicas r
           WHERE r.repository_id = p.id AND r.in_sync) AS in_sync_count,
         (SELECT count(DISTINCT r.rack_id) FROM countable_replicas r
           WHERE r.repository_id = p.id) AS countable_racks,
         (SELECT min(r.out_of_sync_since) FROM countable_replicas r
           WHERE r.repository_id = p.id AND NOT r.in_sync
             AND (SELECT count(*) FROM countable_replicas o
                   WHERE o.repository_id = p.id
                     AND (o.in_sync OR o.out_of_sync_since IS NULL
                          OR o.out_of_sync_since > r.out_of_sync_since))
                 < p.replication_factor) AS stale_since
    FROM repositories p
   WHERE p.removed_at IS NULL;

-- repository_redundancy restricted to candidates. Goals with `scope: candidates` are evaluated
-- against this view, so both must return the same values.
--
-- The second branch covers single-fault candidates, of which a failed fileserver produces hundreds
-- of thousands. It derives their counts from the candidate row, without reading their replicas.
CREATE VIEW candidate_redundancy AS
  SELECT p.* FROM candidates s CROSS JOIN repository_redundancy p
   WHERE p.repository_id = s.repository_id AND NOT s.single_fault
  UNION ALL
  SELECT s.repository_id,
         (SELECT p.name FROM repositories p WHERE p.id = s.repository_id),
         (SELECT p.bytes FROM repositories p WHERE p.id = s.repository_id),
         (SELECT p.created_at FROM repositories p WHERE p.id = s.repository_id),
         TRUE, s.replication_factor, s.replica_count,
         s.replica_count - CASE WHEN f.empty_since IS NOT NULL THEN 1
                                WHEN NOT f.counts_for_replication OR f.health <> 'online' THEN 0
                                ELSE 1 END,
         s.replica_count - CASE WHEN f.empty_since IS NOT NULL OR f.health = 'offline' THEN 1
                                WHEN NOT f.counts_for_replication OR f.health <> 'online' THEN 0
                                ELSE 1 END,
         s.replica_count - CASE WHEN f.counts_for_replication THEN 0 ELSE 1 END,
         s.replica_count - CASE WHEN f.counts_for_replication AND f.health <> 'online' THEN 0
                                ELSE 1 END,
         s.replica_count - CASE WHEN f.counts_for_replication THEN 0 ELSE 1 END,
         CASE WHEN f.counts_for_replication AND f.health = 'online'
              THEN (SELECT r.out_of_sync_since FROM replicas r
                     WHERE r.repository_id = s.repository_id AND r.fileserver_id = f.id
                       AND NOT r.in_sync) END
    FROM candidates s JOIN fileservers f ON f.id = s.faulty_fileserver_id;

-- Replicas on online fileservers that their repository does not need, because enough others are
-- countable, in sync and online. Also includes replicas whose removal has begun. Single-fault
-- candidates have neither.
--
-- stable_since is the latest change to any of the repository's replicas or their fileservers. It is
-- NULL unless all are countable, in sync and online.
CREATE VIEW surplus_replicas AS
  SELECT r.repository_id, r.fileserver_id, r.state, r.bytes, f.intent,
         p.replication_factor, p.replica_count,
         CASE WHEN f.capacity > 0 THEN 100 * f.disk_used / f.capacity ELSE 0 END AS percent_used,
         (SELECT count(*) FROM countable_replicas o
           WHERE o.repository_id = p.id AND o.rack_id = f.rack_id) > 1 AS shares_rack,
         (SELECT max(CASE WHEN o.state_since > g.health_since THEN o.state_since
                          ELSE g.health_since END)
            FROM replicas o JOIN fileservers g ON g.id = o.fileserver_id
           WHERE o.repository_id = p.id AND o.state = 'live' AND o.in_sync
             AND g.counts_for_replication AND g.health = 'online'
          HAVING count(*) = p.replica_count) AS stable_since
    FROM candidates s CROSS JOIN repositories p CROSS JOIN replicas r CROSS JOIN fileservers f
   WHERE NOT s.single_fault AND p.id = s.repository_id AND r.repository_id = p.id
     AND f.id = r.fileserver_id AND p.removed_at IS NULL AND f.health = 'online'
     AND p.miscounted AND p.replica_count > p.replication_factor AND r.state IN ('live', 'leaving')
     AND (SELECT count(*) FROM countable_replicas o
           WHERE o.repository_id = p.id AND o.fileserver_id <> r.fileserver_id AND o.in_sync
             AND o.fileserver_id NOT IN (SELECT id FROM fileservers WHERE health <> 'online'))
         >= p.replication_factor
  UNION ALL
  SELECT r.repository_id, r.fileserver_id, r.state, r.bytes, f.intent,
         p.replication_factor, p.replica_count,
         CASE WHEN f.capacity > 0 THEN 100 * f.disk_used / f.capacity ELSE 0 END, FALSE, NULL
    FROM replicas r CROSS JOIN repositories p CROSS JOIN fileservers f
   WHERE r.state <> 'live' AND r.state = 'removing' AND p.id = r.repository_id
     AND f.id = r.fileserver_id AND p.removed_at IS NULL AND f.health = 'online';

-- The location of each countable replica, for placement rules. Other replicas are being replaced
-- anyway, and moving them as well would create a surplus.
CREATE VIEW placements AS
  SELECT p.id AS repository_id, p.name AS repository, p.bytes, p.replication_factor,
         f.id AS fileserver_id, f.name AS fileserver, k.name AS rack
    FROM repositories p
    JOIN replicas r ON r.repository_id = p.id
    JOIN fileservers f ON f.id = r.fileserver_id
    JOIN racks k ON k.id = f.rack_id
   WHERE p.removed_at IS NULL AND r.state = 'live' AND f.counts_for_replication;

-- Every combination of repository and fileserver. The planner evaluates placement rules against
-- this view, for a few repositories at a time, to find the destinations that they forbid. Removed
-- repositories are included, because evacuations move their replicas.
CREATE VIEW possible_placements AS
  SELECT p.id AS repository_id, COALESCE(p.removed_name, p.name) AS repository, p.bytes,
         p.replication_factor, f.id AS fileserver_id, f.name AS fileserver, k.name AS rack
    FROM repositories p CROSS JOIN fileservers f
    JOIN racks k ON k.id = f.rack_id;

-- Goals that have findings, with their repair. ready_since reads all of a goal's findings.
CREATE VIEW goal_backlogs AS
  SELECT s.goal, s.findings,
         (SELECT n.repair FROM findings n
           WHERE n.goal = s.goal ORDER BY n.goal, n.subject LIMIT 1) AS repair,
         (SELECT min(n.next_at + 0) FROM findings n
           WHERE n.goal = s.goal AND n.state || '' = 'ready') AS ready_since
    FROM goal_states s
   WHERE s.findings > 0;

-- == Views for dashboards ==

-- These views are a stable interface (docs/reference/views.md). Append new columns, and increment
-- the version in dashboard_views for any other change.

CREATE VIEW repair_backlog AS
  SELECT n.id AS finding_id, n.goal, n.repair, n.state, n.priority, n.subject, n.repository_id, p.name AS repository,
         n.fileserver_id, f.name AS fileserver, k.name AS rack, n.reason, n.deferral ->> 'why' AS wait_reason,
         COALESCE(n.deferral ->> 'fileserver', n.deferral ->> 'rack', n.deferral ->> 'name') AS waiting_on,
         n.opened_at, n.next_at, n.tries, n.ineffective
    FROM findings n
    LEFT JOIN repositories p ON p.id = n.repository_id
    LEFT JOIN fileservers f ON f.id = n.fileserver_id
    LEFT JOIN racks k ON k.id = f.rack_id
   WHERE n.repair IS NOT NULL;

CREATE VIEW goal_status AS
  SELECT g.goal, g.state, g.findings, g.is_lower_bound, g.evaluated_at, g.finished_at, g.duration_ms,
         g.failures, g.error, g.file_error,
         EXISTS (SELECT 1 FROM pauses p WHERE p.name = 'goal:' || g.goal
                    AND (p.until IS NULL OR p.until > (SELECT now FROM clock))) AS paused,
         EXISTS (SELECT 1 FROM circuit_breakers b WHERE b.name = 'goal:' || g.goal AND b.tripped) AS breaker_tripped
    FROM goal_states g;

CREATE VIEW fileserver_status AS
  SELECT f.id AS fileserver_id, f.name AS fileserver, k.name AS rack, f.intent, f.health, f.health_since,
         f.counts_for_replication, f.capacity, f.disk_used, f.disk_free, f.load, f.processes, f.long_reads,
         f.seen_at, f.self_test_error,
         f.drain_since, f.drain_replicas, f.drain_left, f.lost_at, f.agent_version, f.git_version,
         f.disk_state
    FROM fileservers f JOIN racks k ON k.id = f.rack_id;

CREATE VIEW repair_history AS
  SELECT h.id AS attempt_id, h.finding_id, h.goal, h.repair, h.step, h.number, h.outcome, h.subject, h.repository_id,
         p.name AS repository, s.name AS source, d.name AS destination, h.worker, h.bytes, h.queued_at, h.started_at,
         h.finished_at, h.finished_at - h.started_at AS duration_ms, h.message
    FROM attempt_history h
    LEFT JOIN repositories p ON p.id = h.repository_id
    LEFT JOIN fileservers s ON s.id = h.source_id
    LEFT JOIN fileservers d ON d.id = h.destination_id;

-- Defines a repository's availability for the CLI, the web UI and the metrics. A replica that is
-- ahead of the database serves reads but rejects pushes.
CREATE VIEW repository_health AS
  SELECT p.id AS repository_id, p.name AS repository, p.replication_factor, p.voter_count, p.version, p.bytes,
         p.replica_count AS replicas, p.rack_count AS racks,
         (SELECT count(*) FROM healthy_replicas r WHERE r.repository_id = p.id) AS healthy,
         (SELECT count(*) FROM findings n WHERE n.repository_id = p.id) AS findings,
         p.miscounted, p.shares_rack,
         (SELECT CASE WHEN count(*) = 0 THEN 'unavailable'
                      WHEN count(*) - count(l.version) <= p.voter_count / 2 THEN 'read-only'
                      WHEN count(*) < p.replication_factor THEN 'degraded'
                      ELSE 'healthy' END
            FROM healthy_replicas r
            LEFT JOIN replicas_ahead l
              ON l.repository_id = r.repository_id AND l.fileserver_id = r.fileserver_id
           WHERE r.repository_id = p.id) AS availability
    FROM repositories p
   WHERE p.removed_at IS NULL;

-- The rows of repository_health that are not healthy, found through indexes. A single-fault
-- candidate keeps its write quorum, so its rows are not read: it is degraded if it has no spare
-- replica and the fault is an offline or empty fileserver or an out-of-sync replica.
-- Repositories with a replica ahead of the database need not be candidates, and are always read.
CREATE VIEW impaired_repositories AS
  SELECT a.repository_id,
         (SELECT p.name FROM repositories p WHERE p.id = a.repository_id) AS repository,
         a.availability
    FROM (SELECT c.repository_id,
                 CASE WHEN NOT c.single_fault
                      THEN (SELECT h.availability FROM repository_health h
                             WHERE h.repository_id = c.repository_id)
                      WHEN c.replica_count = c.replication_factor
                       AND c.faulty_fileserver_id IN (
                             SELECT id FROM fileservers
                              WHERE health = 'offline' OR empty_since IS NOT NULL
                                 OR (counts_for_replication AND health = 'online'))
                      THEN 'degraded' END AS availability
            FROM live_candidates c
           WHERE NOT EXISTS (SELECT 1 FROM replicas_ahead l WHERE l.repository_id = c.repository_id)
          UNION ALL
          SELECT d.repository_id, (SELECT h.availability FROM repository_health h
                                    WHERE h.repository_id = d.repository_id)
            FROM (SELECT DISTINCT repository_id FROM replicas_ahead) AS d) AS a
   WHERE a.availability <> 'healthy';

-- Goals can read this view too.
CREATE VIEW traffic AS
  SELECT minute, fileserver_id, dimension, name, repository_id, requests, cpu_ms, bytes, wait_ms,
         cache_hits, queued, shed
    FROM traffic_minutes;

CREATE VIEW dashboard_views AS
  SELECT 'fileserver_status' AS name, 1 AS version
  UNION ALL SELECT 'goal_status', 1
  UNION ALL SELECT 'impaired_repositories', 1
  UNION ALL SELECT 'repair_backlog', 1
  UNION ALL SELECT 'repair_history', 1
  UNION ALL SELECT 'repository_health', 1
  UNION ALL SELECT 'traffic', 1;
