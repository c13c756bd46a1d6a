//! Generates synthetic fleets of any size for benchmarks, using a few set-based statements.
//!
//! The same parameters produce the same fleet on both engines, apart from the reference time.
//! Generation runs in one transaction and requires an empty database, so it never deletes data. A
//! repository's replicas are in different racks, and the peers of one fileserver's replicas are
//! spread across the fleet. Verification and scrub times are distributed as in a fleet that keeps
//! up with them, so some are always due.
use super::timeouts;
use super::transaction::{Tx, within};
use super::{Database, DatabaseError, SqlContext, Engine, Pools, Result, on, on_writer};
use trued_model::Millis;
use trued_model::id::RepositoryId;

mod backlog;
mod statistics;
mod reset;

pub use backlog::{RepairProgress, reopen_repaired, successes_by_goal, insert_attempt_history, count_unsuccessful, progress, insert_ready_findings, vacuum_and_checkpoint};
pub use statistics::{DatabaseStatistics, backend_pid, enable_statement_counts, counts, wal_bytes};
pub use reset::restore;

/// Fleet ID of a synthetic fleet.
const FLEET_ID: &str = "sample";
/// Repositories created per statement.
const BATCH_SIZE: i64 = 500_000;

/// Checksum of every synthetic replica, under key 1.
pub const CHECKSUM: [u8; 32] = [7; 32];

/// Size of one replica of a repository, 2 MB on average.
#[must_use]
pub const fn bytes(id: RepositoryId) -> i64 {
    10_000 + id.0 * 48_271 % 4_000_037
}

/// Size and fault rate of a synthetic fleet.
#[derive(Debug, Clone, Copy)]
pub struct SyntheticFleet {
    /// Number of repositories.
    pub repositories: i64,
    /// Number of fileservers, all online.
    pub fileservers: i64,
    /// Number of racks. Fileservers are assigned round-robin.
    pub racks: i64,
    /// Replicas per repository, at most the number of racks.
    pub replication_factor: i64,
    /// Replicas per million that are out of sync. The same number need a repack.
    pub stale_per_million: i64,
    /// Seed for the generated data.
    pub seed: i64,
}

/// Returns the reference time of the synthetic fleet.
///
/// # Errors
/// Fails if the database contains no synthetic fleet. Benchmarks must not write to other data.
pub async fn reference_time(db: &Database) -> Result<Millis> {
    let found: Option<(String, Millis)> = on!(db, p => sqlx::query_as(
        "/* synthetic_fleet::reference_time */ SELECT fleet_id, created_at FROM fleet WHERE id = 1",
    )
    .fetch_optional(p).await)
    .sql_context("checking for a synthetic fleet")?;
    match found {
        Some((name, at)) if name == FLEET_ID => Ok(at),
        _ => Err(DatabaseError::Rejected(
            "benchmarks require a synthetic fleet, and the database has none: run `trued bench fleet` on an empty database"
                .to_owned(),
        )),
    }
}

/// Returns the number of repositories in the synthetic fleet, or `None` if there is none or a loss
/// scenario has run on it.
///
/// # Errors
/// Fails on a database error.
pub async fn pristine_size(db: &Database) -> Result<Option<i64>> {
    on!(db, p => sqlx::query_scalar(
        "/* synthetic_fleet::pristine_size */ SELECT value FROM counters WHERE name = 'repositories' \
            AND EXISTS (SELECT 1 FROM fleet WHERE fleet_id = $1) AND NOT EXISTS (SELECT 1 FROM goal_states)",
    )
    .bind(FLEET_ID).fetch_optional(p).await)
    .sql_context("reading the size of the synthetic fleet")
}

impl SyntheticFleet {
    /// Creates the fleet in an empty database, reporting the number of repositories after each
    /// batch.
    ///
    /// # Errors
    /// Fails without changing anything if the database already contains a fleet, or on a database
    /// error.
    pub async fn create(&self, db: &Database, progress: impl Fn(i64)) -> Result<()> {
        let mut tx = timeouts::begin(db, timeouts::BULK).await?;
        let now = ensure_empty(&mut tx).await?;
        let definitions = drop_indexes(&mut tx).await?;
        self.insert_fileservers(&mut tx, now).await?;
        for after in (0..self.repositories).step_by(usize::try_from(BATCH_SIZE).unwrap_or(usize::MAX)) {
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

    async fn insert_fileservers(&self, tx: &mut Tx, now: Millis) -> Result<()> {
        let doing = "creating synthetic fileservers";
        within!(&mut *tx, c => sqlx::query(
            "/* synthetic_fleet::racks */ INSERT INTO racks (name) \
             WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < $1) \
             SELECT 'rack-' || CAST(i AS TEXT) FROM n ORDER BY i",
        )
        .bind(self.racks).execute(c).await.map(drop))
        .sql_context(doing)?;
        // Disks are half full, and their utilization differs by at most four points.
        let used = self.repositories * self.replication_factor / self.fileservers * 2_010_000 + 1_000_000;
        within!(&mut *tx, c => sqlx::query(
            "/* synthetic_fleet::insert_fileservers */ INSERT INTO fileservers (name, rack_id, url, health, health_since, counts, start_id, \
                    compared_start_id, root_id, seen_root_id, agent_version, git_version, capacity, disk_used, disk_free, seen_at) \
             WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < $1) \
             SELECT 'fs-' || CAST(i AS TEXT), (SELECT min(id) FROM racks) + (i - 1) % $2, 'http://127.0.0.1:1', 'online', \
                    $3 - 2592000000, TRUE, 's', 's', 'r', 'r', '0.1.0', '2.39.5', $4 * 2, $4 + $4 / 100 * (i % 5), \
                    $4 - $4 / 100 * (i % 5), $3 FROM n ORDER BY i",
        )
        .bind(self.fileservers).bind(self.racks).bind(now).bind(used).execute(c).await.map(drop))
        .sql_context(doing)
    }

    /// Inserts a range of repositories and their replicas. Placement is derived from the ID: `x`
    /// and `y` are uniform modulo a prime. `LIMIT` keeps the planner from recomputing them at each
    /// use.
    async fn insert_repositories(&self, tx: &mut Tx, after: i64, until: i64, now: Millis) -> Result<()> {
        let doing = "creating synthetic repositories";
        let checksum = CHECKSUM.as_slice();
        within!(&mut *tx, c => sqlx::query(
            "/* synthetic_fleet::repositories */ INSERT INTO repositories (id, name, bytes, wanted, seats, replica_count, rack_count, \
                    version, checksum, checksum_key, created_at) \
             WITH RECURSIVE n (i) AS (SELECT CAST($1 AS BIGINT) + 1 UNION ALL SELECT i + 1 FROM n WHERE i < $2) \
             SELECT i, 'project-' || CAST(1000000000 + i AS TEXT), 10000 + i * 48271 % 4000037, $3, $3, $3, $3, \
                    1 + i % 1000, $4, 1, $5 - 34560000000 FROM n",
        )
        .bind(after).bind(until).bind(self.replication_factor).bind(checksum).bind(now).execute(c).await.map(drop))
        .sql_context(doing)?;
        within!(&mut *tx, c => sqlx::query(
            "/* synthetic_fleet::replicas */ INSERT INTO replicas (repository_id, fileserver_id, state, version, checksum, checksum_key, \
                    in_sync, out_of_sync_since, bytes, verified_at, scrubbed_at, packs, loose, state_since, indexed) \
             WITH RECURSIVE k (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM k WHERE i < $5 - 1) \
             SELECT id, (SELECT min(id) FROM fileservers) + rack + $4 * (y / 1024 % ($3 / $4 + CASE WHEN rack < $3 % $4 THEN 1 ELSE 0 END)), \
                    'live', version, $9, 1, x % 1000000 >= $6, CASE WHEN x % 1000000 < $6 THEN $8 - 60000 END, bytes, \
                    $8 - x % 604800000, $8 - y * 2592000000 / 2147483647, \
                    CASE WHEN x % 1000000 >= 1000000 - $6 THEN 21 ELSE 1 + x % 19 END, \
                    y % 2000, $8 - 3456000000, TRUE \
               FROM (SELECT id, version, bytes, x, y, (id + copy * ($4 / $5) + y % ($4 / $5)) % $4 AS rack \
                       FROM (SELECT id, version, bytes, copy, x, x * x % 2147483647 AS y \
                               FROM (SELECT p.id, p.version, p.bytes, k.i AS copy, (p.id * $5 + k.i + $7) * 1103515245 % 2147483647 AS x \
                                       FROM repositories p CROSS JOIN k WHERE p.id > $1 AND p.id <= $2 LIMIT 9000000000) a \
                              LIMIT 9000000000) b LIMIT 9000000000) c",
        )
        .bind(after).bind(until).bind(self.fileservers).bind(self.racks).bind(self.replication_factor).bind(self.stale_per_million)
        .bind(self.seed).bind(now).bind(checksum).execute(c).await.map(drop))
        .sql_context(doing)
    }

    async fn update_counters(&self, tx: &mut Tx, now: Millis) -> Result<()> {
        let doing = "updating the counters of the synthetic fleet";
        within!(&mut *tx, c => sqlx::query(
            "/* synthetic_fleet::update_counters */ UPDATE counters SET value = CASE name WHEN 'fileservers' THEN $1 WHEN 'replicas' THEN CAST($2 AS BIGINT) * $3 \
                    ELSE $2 END WHERE name IN ('fileservers', 'replicas', 'repositories', 'repository_id')",
        )
        .bind(self.fileservers).bind(self.repositories).bind(self.replication_factor).execute(c).await.map(drop))
        .sql_context(doing)?;
        within!(&mut *tx, c => sqlx::query(
            "/* synthetic_fleet::held */ INSERT INTO counters (name, value) SELECT 'replicas@' || CAST(fileserver_id AS TEXT), count(*) \
               FROM replicas GROUP BY fileserver_id",
        )
        .execute(c).await.map(drop))
        .sql_context(doing)?;
        within!(&mut *tx, c => sqlx::query(
            "/* synthetic_fleet::name */ INSERT INTO fleet (id, fleet_id, checksum_key_id, checksum_key, created_at) \
             VALUES (1, $1, 1, $2, $3) ON CONFLICT (id) DO UPDATE SET fleet_id = $1, created_at = $3",
        )
        .bind(FLEET_ID).bind(CHECKSUM.as_slice()).bind(now).execute(c).await.map(drop))
        .sql_context(doing)
    }
}

/// Fails unless the database is empty. Returns the current time.
async fn ensure_empty(tx: &mut Tx) -> Result<Millis> {
    let doing = "checking that the database is empty";
    if tx.engine() == Engine::Postgres {
        within!(&mut *tx, c => sqlx::query(
            "/* synthetic_fleet::alone, postgres */ LOCK TABLE fleet, fileservers, repositories, replicas IN ACCESS EXCLUSIVE MODE",
        )
        .execute(c).await.map(drop))
        .sql_context(doing)?;
    }
    let (existing, now): (i64, Millis) = within!(&mut *tx, c => sqlx::query_as(
        "/* synthetic_fleet::there */ SELECT (SELECT count(*) FROM fileservers) + (SELECT count(*) FROM parts) \
                + (SELECT count(*) FROM (SELECT id FROM repositories LIMIT 1) r), now FROM clock",
    )
    .fetch_one(c).await)
    .sql_context(doing)?;
    if existing == 0 {
        return Ok(now);
    }
    Err(DatabaseError::Rejected(
        "the database already contains a fleet and was left unchanged: a synthetic fleet requires an empty database"
            .to_owned(),
    ))
}

/// Drops or disables indexes and triggers for the bulk load. Returns the statements that recreate
/// them.
async fn drop_indexes(tx: &mut Tx) -> Result<Vec<String>> {
    let doing = "dropping indexes for a bulk load";
    if tx.engine() == Engine::Postgres {
        // Triggers and foreign keys are disabled for this transaction. With minimal `wal_level`,
        // writes to a truncated table bypass the log.
        for text in [
            "/* synthetic_fleet::sleep, postgres */ SELECT set_config('session_replication_role', 'replica', true), \
                    set_config('jit', 'off', true), set_config('maintenance_work_mem', '1GB', true)",
            "/* synthetic_fleet::anew, postgres */ TRUNCATE pushes, replicas, repositories",
        ] {
            within!(&mut *tx, c => sqlx::query(text).execute(c).await.map(drop)).sql_context(doing)?;
        }
    }
    let text = tx.engine().sql(
        "/* synthetic_fleet::aside, sqlite */ SELECT 'DROP ' || type || ' ' || name, sql FROM sqlite_master \
          WHERE type IN ('index', 'trigger') AND tbl_name IN ('repositories', 'replicas') AND sql IS NOT NULL",
        "/* synthetic_fleet::aside, postgres */ SELECT 'DROP INDEX ' || CAST(i.indexrelid AS regclass), pg_get_indexdef(i.indexrelid) \
           FROM pg_index i WHERE i.indrelid = CAST('replicas' AS regclass) AND i.indpred IS NULL AND NOT i.indisunique",
    );
    let found: Vec<(String, String)> =
        within!(&mut *tx, c => sqlx::query_as(text).fetch_all(c).await).sql_context(doing)?;
    let mut definitions = Vec::new();
    for (drop, text) in found {
        execute_ddl(tx, drop).await?;
        definitions.push(text);
    }
    Ok(definitions)
}

#[allow(clippy::disallowed_types, reason = "the statements come from the database's own catalogue")]
async fn execute_ddl(tx: &mut Tx, text: String) -> Result<()> {
    within!(&mut *tx, c => sqlx::query(sqlx::AssertSqlSafe(text)).persistent(false).execute(c).await.map(drop))
        .sql_context("executing a schema statement")
}

/// Drops all of trued's indexes and triggers on repositories and replicas except the keys, as a
/// baseline.
///
/// # Errors
/// Fails on a database error.
pub async fn strip_indexes(db: &Database) -> Result<()> {
    let mut tx = timeouts::begin(db, timeouts::BULK).await?;
    let text = tx.engine().sql(
        "/* synthetic_fleet::all, sqlite */ SELECT 'DROP ' || type || ' ' || name FROM sqlite_master \
          WHERE type IN ('index', 'trigger') AND tbl_name IN ('repositories', 'replicas') AND sql IS NOT NULL",
        "/* synthetic_fleet::all, postgres */ SELECT 'DROP INDEX ' || CAST(indexrelid AS regclass) FROM pg_index \
          WHERE indrelid IN (CAST('replicas' AS regclass), CAST('repositories' AS regclass)) AND NOT indisunique \
         UNION ALL SELECT 'DROP TRIGGER ' || tgname || ' ON ' || CAST(tgrelid AS regclass) FROM pg_trigger \
          WHERE tgrelid IN (CAST('replicas' AS regclass), CAST('repositories' AS regclass)) AND NOT tgisinternal",
    );
    let found: Vec<String> = within!(&mut tx, c => sqlx::query_scalar(text).fetch_all(c).await)
        .sql_context("listing indexes and triggers")?;
    for text in found {
        execute_ddl(&mut tx, text).await?;
    }
    tx.commit().await
}

/// Points every fileserver at `url/NAME` and resets it to online.
///
/// # Errors
/// Fails on a database error.
pub async fn set_agent_urls(db: &Database, url: &str) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* synthetic_fleet::set_agent_urls */ UPDATE fileservers SET url = $1 || '/' || name, health = 'online', counts = TRUE, offline_ms = 0, \
                health_since = (SELECT now FROM clock) - 2592000000, seen_at = NULL",
    )
    .bind(url).execute(p).await.map(drop))
    .sql_context("setting the URLs of synthetic fileservers")
}

/// Vacuums and analyzes the tables, as autovacuum eventually would.
async fn analyze(db: &Database) -> Result<()> {
    let Pools::Postgres(server) = db.pools() else { return Ok(()) };
    for text in [
        "/* synthetic_fleet::analyze, postgres */ VACUUM (ANALYZE) repositories, replicas",
        "/* synthetic_fleet::analyze_small, postgres */ ANALYZE fileservers, racks, counters, suspect",
    ] {
        server.execute_unbounded(text).await.sql_context("analyzing the synthetic fleet")?;
    }
    Ok(())
}
