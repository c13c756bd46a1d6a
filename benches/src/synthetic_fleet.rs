//! Generates synthetic fleets of any size for benchmarks, using a few set-based statements.
//!
//! The same parameters produce the same fleet on both engines, apart from the reference time.
//! Generation runs in one transaction and requires an empty database, so it never deletes data. A
//! repository's replicas are in different racks, and the peers of one fileserver's replicas are
//! spread across the fleet. Verification and scrub times are distributed as in a fleet that keeps
//! up with them, so some are always due.
//!
//! [`restore`] resets the fleet for the next benchmark, because a large fleet takes longer to
//! generate than to measure, and is too big to keep a second copy.

use trued_db::testing::{BulkTransaction, maintain, query, read};
use trued_db::{Database, DatabaseError, Engine, Result};
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;
use trued_model::{ByteSize, Timestamp};

const FLEET_ID: &str = "sample";
/// Repositories created per statement.
const BATCH_SIZE: i64 = 500_000;

/// Checksum of every synthetic replica, under key 1.
pub const CHECKSUM: [u8; 32] = [7; 32];

/// Size of one replica of a repository, 2 MB on average.
pub const fn bytes(id: RepositoryId) -> ByteSize {
    ByteSize::from_i64(10_000 + id.0 * 48_271 % 4_000_037)
}

/// Size and fault rate of a synthetic fleet.
#[derive(Debug, Clone, Copy)]
pub struct SyntheticFleet {
    pub repositories: i64,
    /// Number of fileservers, all online.
    pub fileservers: i64,
    /// Number of racks. Fileservers are assigned round-robin.
    pub racks: i64,
    /// Number of zones, which must divide the number of racks, or 0 for none.
    pub zones: i64,
    /// Replicas per repository, at most the number of racks.
    pub replication_factor: i64,
    /// Replicas per million that are out of sync. The same number need a repack.
    pub stale_per_million: i64,
    pub seed: i64,
}

/// Returns the reference time of the synthetic fleet. Fails for any other fleet, to which
/// benchmarks must not write.
pub async fn reference_time(db: &Database) -> Result<Timestamp> {
    let found: Option<(String, Timestamp)> = read(
        db,
        r"/* synthetic_fleet::reference_time */
          SELECT fleet_id, created_at
            FROM fleet
           WHERE id = 1",
    )
    .fetch_optional()
    .await?;
    match found {
        Some((name, at)) if name == FLEET_ID => Ok(at),
        _ => Err(DatabaseError::Rejected(
            "benchmarks require a synthetic fleet, and the database has none: run `trued-bench \
             fleet` on an empty database"
                .to_owned(),
        )),
    }
}

impl SyntheticFleet {
    /// Creates the fleet in an empty database, reporting the number of repositories after each
    /// batch.
    pub async fn create(&self, db: &Database, progress: impl Fn(i64)) -> Result<()> {
        let mut tx = BulkTransaction::begin(db).await?;
        let now = ensure_empty(&mut tx).await?;
        let definitions = drop_indexes(&mut tx).await?;
        self.insert_fileservers(&mut tx, now).await?;
        for after in
            (0..self.repositories).step_by(usize::try_from(BATCH_SIZE).unwrap_or(usize::MAX))
        {
            let until = (after + BATCH_SIZE).min(self.repositories);
            self.insert_repositories(&mut tx, after, until, now).await?;
            progress(until);
        }
        for text in definitions {
            execute_ddl(&mut tx, text).await?;
        }
        self.update_counters(&mut tx, now).await?;
        tx.commit().await?;
        analyze(db).await
    }

    async fn insert_fileservers(&self, tx: &mut BulkTransaction, now: Timestamp) -> Result<()> {
        tx.query(
            r"/* synthetic_fleet::racks */
              INSERT INTO racks (name, zone)
              WITH RECURSIVE n (i) AS (
                SELECT 1
                 UNION ALL
                SELECT i + 1
                  FROM n
                 WHERE i < $1
              )
              SELECT 'rack-' || CAST(i AS TEXT),
                     'zone-' || CAST(1 + (i - 1) % NULLIF(CAST($2 AS BIGINT), 0) AS TEXT)
                FROM n
               ORDER BY i",
        )
        .bind(self.racks)
        .bind(self.zones)
        .execute()
        .await?;
        // Disks are half full, and their utilization differs by at most four points.
        let used =
            self.repositories * self.replication_factor / self.fileservers * 2_010_000 + 1_000_000;
        tx.query(
            r"/* synthetic_fleet::insert_fileservers */
              INSERT INTO fileservers
                     (name, rack_id, url, health, health_since, counts_for_replication, start_id,
                      compared_start_id, root_id, seen_root_id, agent_version, git_version,
                      capacity, disk_used, disk_free, seen_at)
              WITH RECURSIVE n (i) AS (
                SELECT 1
                 UNION ALL
                SELECT i + 1
                  FROM n
                 WHERE i < $1
              )
              SELECT 'fs-' || CAST(i AS TEXT),
                     (SELECT min(id) FROM racks) + (i - 1) % $2,
                     'https://127.0.0.1:1', 'online',
                     $3 - 2592000000,
                     TRUE, 's', 's', 'r', 'r', '0.1.0', '2.39.5',
                     $4 * 2,
                     $4 + $4 / 100 * (i % 5),
                     $4 - $4 / 100 * (i % 5),
                     $3
                FROM n
               ORDER BY i",
        )
        .bind(self.fileservers)
        .bind(self.racks)
        .bind(now)
        .bind(used)
        .execute()
        .await?;
        Ok(())
    }

    /// Inserts a range of repositories and their replicas. Placement is derived from the ID: `x`
    /// and `y` are uniform modulo a prime. `LIMIT` keeps the query planner from recomputing them at
    /// each use.
    async fn insert_repositories(
        &self,
        tx: &mut BulkTransaction,
        after: i64,
        until: i64,
        now: Timestamp,
    ) -> Result<()> {
        let checksum = CHECKSUM.as_slice();
        // Replicas take the zones in turn, and those in one zone choose from separate racks.
        let zones = self.zones.max(1);
        let replicas_per_zone = (self.replication_factor + zones - 1) / zones;
        let racks_per_replica = self.racks / zones / replicas_per_zone;
        tx.query(
            r"/* synthetic_fleet::repositories */
              INSERT INTO repositories
                     (id, name, bytes, replication_factor, voter_count, replica_count, rack_count,
                      uneven_from,
                      version, checksum, checksum_key, created_at, last_used_at)
              WITH RECURSIVE n (i) AS (
                SELECT CAST($1 AS BIGINT) + 1
                 UNION ALL
                SELECT i + 1
                  FROM n
                 WHERE i < $2
              )
              SELECT i,
                     'project-' || CAST(1000000000 + i AS TEXT),
                     10000 + i * 48271 % 4000037,
                     $3, $3, $3, $3,
                     CASE WHEN $6 > 0 AND $6 < $3 THEN $6 + 1 END,
                     1 + i % 1000,
                     $4, 1,
                     $5 - 34560000000,
                     $5 - i % 60 * 86400000
                FROM n",
        )
        .bind(after)
        .bind(until)
        .bind(self.replication_factor)
        .bind(checksum)
        .bind(now)
        .bind(self.zones)
        .execute()
        .await?;
        tx.query(
            r"/* synthetic_fleet::replicas */
              INSERT INTO replicas
                     (repository_id, fileserver_id, state, version, checksum, checksum_key,
                      in_sync, out_of_sync_since, bytes, verified_at, scrubbed_at, packs, loose,
                      state_since, indexed)
              WITH RECURSIVE k (i) AS (
                SELECT 0
                 UNION ALL
                SELECT i + 1
                  FROM k
                 WHERE i < $5 - 1
              )
              SELECT id,
                     (SELECT min(id) FROM fileservers) + rack + $4
                       * (y / 1024 % ($3 / $4 + CASE WHEN rack < $3 % $4 THEN 1 ELSE 0 END)),
                     'live', version, $9, 1,
                     x % 1000000 >= $6,
                     CASE WHEN x % 1000000 < $6 THEN $8 - 60000 END,
                     bytes,
                     $8 - x % 604800000,
                     $8 - y * 2592000000 / 2147483647,
                     CASE WHEN x % 1000000 >= 1000000 - $6 THEN 51 ELSE 1 + x % 19 END,
                     y % 2000,
                     $8 - 3456000000,
                     TRUE
                FROM (SELECT id, version, bytes, x, y,
                             (id + copy) % $10
                               + $10 * ((id / $10 + copy / $10 * $11 + y % $11) % ($4 / $10))
                               AS rack
                        FROM (SELECT id, version, bytes, copy, x, x * x % 2147483647 AS y
                                FROM (SELECT p.id, p.version, p.bytes,
                                             k.i AS copy,
                                             (p.id * $5 + k.i + $7) * 1103515245 % 2147483647 AS x
                                        FROM repositories p
                                       CROSS JOIN k
                                       WHERE p.id > $1 AND p.id <= $2
                                       LIMIT 9000000000) a
                               LIMIT 9000000000) b
                       LIMIT 9000000000) c",
        )
        .bind(after)
        .bind(until)
        .bind(self.fileservers)
        .bind(self.racks)
        .bind(self.replication_factor)
        .bind(self.stale_per_million)
        .bind(self.seed)
        .bind(now)
        .bind(checksum)
        .bind(zones)
        .bind(racks_per_replica)
        .execute()
        .await?;
        Ok(())
    }

    async fn update_counters(&self, tx: &mut BulkTransaction, now: Timestamp) -> Result<()> {
        tx.query(
            r"/* synthetic_fleet::update_counters */
              UPDATE counters
                 SET value = CASE name
                               WHEN 'fileservers' THEN $1
                               WHEN 'replicas' THEN CAST($2 AS BIGINT) * $3
                               ELSE $2
                             END
               WHERE name IN ('fileservers', 'replicas', 'repositories', 'repository_id')",
        )
        .bind(self.fileservers)
        .bind(self.repositories)
        .bind(self.replication_factor)
        .execute()
        .await?;
        tx.query(
            r"/* synthetic_fleet::count_replicas */
              INSERT INTO counters (name, value)
              SELECT 'replicas@' || CAST(fileserver_id AS TEXT), count(*)
                FROM replicas
               GROUP BY fileserver_id",
        )
        .execute()
        .await?;
        tx.query(
            r"/* synthetic_fleet::sum_owners */
              INSERT INTO owners (owner, repositories, git_bytes)
              SELECT owner, count(*), sum(bytes)
                FROM repositories
               GROUP BY owner",
        )
        .execute()
        .await?;
        tx.query(
            r"/* synthetic_fleet::count_owners */
              UPDATE counters
                 SET value = (SELECT count(*) FROM owners)
               WHERE name = 'owners'",
        )
        .execute()
        .await?;
        tx.query(
            r"/* synthetic_fleet::set_fleet_id */
              INSERT INTO fleet (id, fleet_id, checksum_key_id, checksum_key, created_at)
              VALUES (1, $1, 1, $2, $3)
                  ON CONFLICT (id) DO UPDATE
                 SET fleet_id = $1, created_at = $3",
        )
        .bind(FLEET_ID)
        .bind(CHECKSUM.as_slice())
        .bind(now)
        .execute()
        .await
        .map(drop)
    }
}

/// Fails unless the database is empty. Returns the current time.
async fn ensure_empty(tx: &mut BulkTransaction) -> Result<Timestamp> {
    if tx.engine() == Engine::Postgres {
        tx.query(
            r"/* synthetic_fleet::lock_tables, postgres */
              LOCK TABLE fleet, fileservers, repositories, replicas IN ACCESS EXCLUSIVE MODE",
        )
        .execute()
        .await?;
    }
    let (existing, now): (i64, Timestamp) = tx
        .query(
            r"/* synthetic_fleet::count_existing */
              SELECT (SELECT count(*) FROM fileservers) + (SELECT count(*) FROM components)
                       + (SELECT count(*) FROM (SELECT id FROM repositories LIMIT 1) r),
                     now
                FROM clock",
        )
        .fetch_one()
        .await?;
    if existing == 0 {
        return Ok(now);
    }
    Err(DatabaseError::Rejected(
        "the database already contains a fleet and was left unchanged: a synthetic fleet requires \
         an empty database"
            .to_owned(),
    ))
}

/// Drops or disables indexes and triggers for the bulk load. Returns the statements that recreate
/// them.
async fn drop_indexes(tx: &mut BulkTransaction) -> Result<Vec<String>> {
    if tx.engine() == Engine::Postgres {
        // Triggers and foreign keys are disabled for this transaction. With minimal `wal_level`,
        // writes to a truncated table bypass the log.
        for text in [
            r"/* synthetic_fleet::configure_bulk_load, postgres */
              SELECT set_config('session_replication_role', 'replica', true),
                     set_config('jit', 'off', true),
                     set_config('maintenance_work_mem', '1GB', true)",
            r"/* synthetic_fleet::truncate, postgres */
              TRUNCATE pushes, replicas, repositories, repository_labels, mirrors, due_records,
                       mirror_credentials, mirror_holds, forge_readers,
                       prune_requests, pending_prunes, lfs_objects,
                       pending_worker_prunes, object_expiries, overruled_replicas,
                       lfs_missing_copies",
        ] {
            tx.query(text).execute().await?;
        }
    }
    let text = tx.engine().sql(
        r"/* synthetic_fleet::drop_indexes, sqlite */
          SELECT 'DROP ' || type || ' ' || name, sql
            FROM sqlite_master
           WHERE type IN ('index', 'trigger')
             AND tbl_name IN ('repositories', 'replicas')
             AND sql IS NOT NULL",
        r"/* synthetic_fleet::drop_indexes, postgres */
          SELECT 'DROP INDEX ' || CAST(i.indexrelid AS regclass), pg_get_indexdef(i.indexrelid)
            FROM pg_index i
           WHERE i.indrelid = CAST('replicas' AS regclass)
             AND i.indpred IS NULL
             AND NOT i.indisunique",
    );
    let found: Vec<(String, String)> = tx.query(text).fetch_all().await?;
    let mut definitions = Vec::new();
    for (drop, text) in found {
        execute_ddl(tx, drop).await?;
        definitions.push(text);
    }
    Ok(definitions)
}

#[allow(clippy::disallowed_types, reason = "the statements come from the database's own catalogue")]
async fn execute_ddl(tx: &mut BulkTransaction, text: String) -> Result<()> {
    tx.query(sqlx::AssertSqlSafe(text)).uncached().execute().await?;
    Ok(())
}

/// Points every fileserver at `url/NAME`, registers `key` for its agent and resets it to online.
pub async fn register_agents(db: &Database, url: &str, key: PublicKey) -> Result<()> {
    query(
        db,
        r"/* synthetic_fleet::set_agent_keys */
          INSERT INTO components (id, role, name, public_key, created_at)
          SELECT name, 'agent', name, $1, now
            FROM fileservers, clock
           WHERE true
              ON CONFLICT (id) DO UPDATE
             SET public_key = excluded.public_key",
    )
    .bind(key.0.as_slice())
    .execute()
    .await?;
    query(
        db,
        r"/* synthetic_fleet::set_agent_urls */
          UPDATE fileservers
             SET url = $1 || '/' || name,
                 health = 'online',
                 counts_for_replication = TRUE,
                 offline_ms = 0,
                 health_since = (SELECT now FROM clock) - 2592000000,
                 seen_at = NULL",
    )
    .bind(url)
    .execute()
    .await?;
    Ok(())
}

/// Vacuums and analyzes the tables, as autovacuum eventually would.
async fn analyze(db: &Database) -> Result<()> {
    maintain(db, "VACUUM (ANALYZE) repositories, replicas").await?;
    maintain(db, "ANALYZE fileservers, racks, counters, candidates").await
}

/// Deletes the findings, attempts and new replicas left by benchmarks, and sets the database clock
/// to the fleet's reference time. Otherwise checks would fall due, and stale replicas would age,
/// while a large fleet is generated. Fails without a change if original replicas were removed.
pub async fn restore(db: &Database) -> Result<()> {
    reference_time(db).await?;
    let mut tx = BulkTransaction::begin(db).await?;
    let truncate = tx.engine().sql(
        r"/* synthetic_fleet::clear_work, sqlite */
          SELECT 'DELETE FROM ' || name
            FROM sqlite_master
           WHERE type = 'table'
             AND name IN ('attempts', 'attempt_history', 'circuit_breakers', 'evaluations',
                          'finding_history', 'findings', 'goal_states', 'inventory_drift',
                          'leases', 'observations', 'quarantine')",
        r"/* synthetic_fleet::clear_work, postgres */
          SELECT 'TRUNCATE ' || tablename
            FROM pg_tables
           WHERE schemaname = current_schema()
             AND tablename IN ('attempts', 'attempt_history', 'circuit_breakers', 'evaluations',
                               'finding_history', 'findings', 'goal_states', 'inventory_drift',
                               'leases', 'observations', 'quarantine')",
    );
    // All tables and views use this clock, so the timestamps of a benchmark stay consistent.
    let clock = tx.engine().sql(
        r"/* synthetic_fleet::clock, sqlite */
          SELECT 'DROP VIEW clock'
           UNION ALL
          SELECT 'CREATE VIEW clock AS SELECT CAST(unixepoch(''subsec'') * 1000 AS INTEGER) - '
                   || CAST(CAST(unixepoch('subsec') * 1000 AS INTEGER) - created_at AS TEXT)
                   || ' AS now'
            FROM fleet
           WHERE id = 1",
        r"/* synthetic_fleet::clock, postgres */
          SELECT 'CREATE OR REPLACE VIEW clock AS SELECT '
                   || 'CAST(extract(epoch FROM clock_timestamp()) * 1000 AS BIGINT) - '
                   || CAST(CAST(extract(epoch FROM clock_timestamp()) * 1000 AS BIGINT)
                             - created_at AS TEXT)
                   || ' AS now'
            FROM fleet
           WHERE id = 1",
    );
    for text in [truncate, clock] {
        let found: Vec<String> = tx.query(text).scalars().await?;
        for text in found {
            execute_ddl(&mut tx, text).await?;
        }
    }
    tx.query(
        r"/* synthetic_fleet::delete_new_replicas */
          DELETE FROM replicas
           WHERE repository_id IN (SELECT id FROM repositories WHERE miscounted)
             AND state_since > (SELECT created_at FROM fleet WHERE id = 1)",
    )
    .execute()
    .await?;
    let incomplete: i64 = tx
        .query(
            r"/* synthetic_fleet::count_incomplete */
              SELECT count(*)
                FROM repositories
               WHERE miscounted",
        )
        .scalar()
        .await?;
    if incomplete > 0 {
        return Err(DatabaseError::Rejected(format!(
            "replicas of {incomplete} repositories were removed from the synthetic fleet: run \
             `trued-bench fleet` on an empty database to create a new one"
        )));
    }
    tx.commit().await
}

/// Creates a ready finding for each replica of the repositories in (`after`, `until`]. They belong
/// to no built-in goal, so no evaluation closes them.
pub async fn insert_ready_findings(db: &Database, after: i64, until: i64) -> Result<()> {
    query(
        db,
        r"/* synthetic_fleet::insert_ready_findings */
          INSERT INTO findings
                 (goal, subject, repository_id, fileserver_id, repair, priority_class, priority,
                  hints, evidence, opened_at, opened_evaluation, state, next_at)
          SELECT 'bench',
                 'replica:' || CAST(r.repository_id AS TEXT)
                   || ':' || CAST(r.fileserver_id AS TEXT),
                 r.repository_id, r.fileserver_id, 'verify', r.fileserver_id, 500, '{}', '{}',
                 c.now, 1, 'ready', c.now
            FROM replicas r
           CROSS JOIN clock c
           WHERE r.repository_id > $1 AND r.repository_id <= $2",
    )
    .bind(after)
    .bind(until)
    .execute()
    .await?;
    vacuum_and_checkpoint(db).await
}

/// Makes repaired findings ready again. They get new IDs, so that they do not accumulate
/// unrealistically many attempts.
pub async fn reopen_repaired(db: &Database) -> Result<()> {
    query(
        db,
        r"/* synthetic_fleet::reopen_repaired */
          UPDATE findings
             SET id = n.new,
                 state = 'ready',
                 deferral = NULL,
                 repaired_at = NULL
            FROM (SELECT id AS old,
                         row_number() OVER (ORDER BY id)
                           + (SELECT CASE WHEN max(id) > 1000000000 THEN max(id) ELSE 1000000000 END
                                FROM findings) AS new
                    FROM findings
                   WHERE repaired_at IS NOT NULL) AS n
           WHERE findings.id = n.old",
    )
    .execute()
    .await?;
    Ok(())
}

/// Vacuums, analyzes and checkpoints after a bulk write, so that this work does not distort a
/// measurement.
pub async fn vacuum_and_checkpoint(db: &Database) -> Result<()> {
    maintain(db, "VACUUM (ANALYZE) findings, repositories, replicas").await?;
    // Do not analyze an empty table. The query planner would assume that it stays empty and scan it
    // once it has grown.
    let has_history = read(db, "SELECT EXISTS (SELECT 1 FROM attempt_history)").scalar::<bool>();
    if has_history.await? {
        maintain(db, "ANALYZE attempt_history").await?;
    }
    // The role may lack this privilege. The server then checkpoints on its own schedule.
    let _ = maintain(db, "CHECKPOINT").await;
    Ok(())
}
