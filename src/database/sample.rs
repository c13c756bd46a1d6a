//! A sample: a fleet for measurements, as large as one likes, made by few statements over sets.
//!
//! The same numbers give the same fleet on either engine, except for the moment that its times count from. It is made
//! in one transaction, and only where no fleet is: nothing that is there is ever taken away. Copies of a repository
//! stand in different racks, those of one fileserver have their others all over the fleet. Checks of disks and
//! objects are as old as they are where these are always done in time, so some are due at any moment.
use super::timeouts;
use super::transaction::{Tx, within};
use super::{Database, DatabaseError, Doing, Engine, Pools, Result, on, on_writer};
use crate::model::Millis;
use crate::model::id::RepositoryId;

mod backlog;
mod counts;
mod restoring;

pub use backlog::{Progress, again, done, ended, in_vain, progress, ready, settled};
pub use counts::{Counts, backend, count_statements, counts, logged};
pub use restoring::restore;

/// What the fleet of a sample is called.
const NAME: &str = "sample";
/// Repositories that one statement makes.
const AT_ONCE: i64 = 500_000;

/// What every copy of a sample has, under the key 1.
pub const CHECKSUM: [u8; 32] = [7; 32];

/// Bytes of one copy of a repository: two million on average.
#[must_use]
pub const fn bytes(id: RepositoryId) -> i64 {
    10_000 + id.0 * 48_271 % 4_000_037
}

/// How large it is, and what is wrong in it.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// Repositories.
    pub repositories: i64,
    /// Fileservers, all online.
    pub fileservers: i64,
    /// Racks that they stand in by turns.
    pub racks: i64,
    /// Copies of each repository, at most as many as racks.
    pub wanted: i64,
    /// So many copies in a million have old references, and as many want to be packed.
    pub stale: i64,
    /// Another one gives another fleet.
    pub seed: i64,
}

/// The moment that a sample's times count from.
///
/// # Errors
/// When the database holds something else: measurements write into it.
pub async fn moment(db: &Database) -> Result<Millis> {
    let found: Option<(String, Millis)> = on!(db, p => sqlx::query_as(
        "/* sample::moment */ SELECT fleet_id, created_at FROM fleet WHERE id = 1",
    )
    .fetch_optional(p).await)
    .doing("looking whether the database holds a sample")?;
    match found {
        Some((name, at)) if name == NAME => Ok(at),
        _ => Err(DatabaseError::Refused(
            "the database holds no sample, and nothing else is measured: `trued bench fleet` makes one in an empty \
             database"
                .to_owned(),
        )),
    }
}

/// How many repositories the database's sample has; none: it holds no sample, or one that a loss was played on.
///
/// # Errors
/// When the engine fails.
pub async fn untouched(db: &Database) -> Result<Option<i64>> {
    on!(db, p => sqlx::query_scalar(
        "/* sample::untouched */ SELECT value FROM counters WHERE name = 'repositories' \
            AND EXISTS (SELECT 1 FROM fleet WHERE fleet_id = $1) AND NOT EXISTS (SELECT 1 FROM goal_states)",
    )
    .bind(NAME).fetch_optional(p).await)
    .doing("looking how large a sample is")
}

impl Sample {
    /// Makes it in an empty database, and says after each step how many repositories there are.
    ///
    /// # Errors
    /// When the database holds a fleet or a sample, or the engine fails; then nothing has changed.
    pub async fn make(&self, db: &Database, say: impl Fn(i64)) -> Result<()> {
        let mut tx = timeouts::begin(db, timeouts::BULK).await?;
        let now = empty(&mut tx).await?;
        let aside = lay_aside(&mut tx).await?;
        self.fileservers(&mut tx, now).await?;
        for after in (0..self.repositories).step_by(usize::try_from(AT_ONCE).unwrap_or(usize::MAX)) {
            let until = (after + AT_ONCE).min(self.repositories);
            self.slice(&mut tx, after, until, now).await?;
            say(until);
        }
        for text in aside {
            define(&mut tx, text).await?;
        }
        self.counters(&mut tx, now).await?;
        tx.commit().await?;
        analyze(db).await
    }

    async fn fileservers(&self, tx: &mut Tx, now: Millis) -> Result<()> {
        let doing = "making a sample's fileservers";
        within!(&mut *tx, c => sqlx::query(
            "/* sample::racks */ INSERT INTO racks (name) \
             WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < $1) \
             SELECT 'rack-' || CAST(i AS TEXT) FROM n ORDER BY i",
        )
        .bind(self.racks).execute(c).await.map(drop))
        .doing(doing)?;
        // Half full, and no two more than four points apart.
        let used = self.repositories * self.wanted / self.fileservers * 2_010_000 + 1_000_000;
        within!(&mut *tx, c => sqlx::query(
            "/* sample::fileservers */ INSERT INTO fileservers (name, rack_id, url, health, health_since, counts, start_id, \
                    compared_start_id, root_id, seen_root_id, agent_version, git_version, capacity, disk_used, disk_free, seen_at) \
             WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < $1) \
             SELECT 'fs-' || CAST(i AS TEXT), (SELECT min(id) FROM racks) + (i - 1) % $2, 'http://127.0.0.1:1', 'online', \
                    $3 - 2592000000, TRUE, 's', 's', 'r', 'r', '0.1.0', '2.39.5', $4 * 2, $4 + $4 / 100 * (i % 5), \
                    $4 - $4 / 100 * (i % 5), $3 FROM n ORDER BY i",
        )
        .bind(self.fileservers).bind(self.racks).bind(now).bind(used).execute(c).await.map(drop))
        .doing(doing)
    }

    /// Repositories of these numbers, and their copies. Where a copy stands is drawn from its number: `x` and `y` are
    /// even over a prime, and LIMIT keeps planners from working each out wherever it is used.
    async fn slice(&self, tx: &mut Tx, after: i64, until: i64, now: Millis) -> Result<()> {
        let doing = "making a sample's repositories";
        let checksum = CHECKSUM.as_slice();
        within!(&mut *tx, c => sqlx::query(
            "/* sample::repositories */ INSERT INTO repositories (id, name, bytes, wanted, seats, replica_count, rack_count, \
                    version, checksum, checksum_key, created_at) \
             WITH RECURSIVE n (i) AS (SELECT CAST($1 AS BIGINT) + 1 UNION ALL SELECT i + 1 FROM n WHERE i < $2) \
             SELECT i, 'project-' || CAST(1000000000 + i AS TEXT), 10000 + i * 48271 % 4000037, $3, $3, $3, $3, \
                    1 + i % 1000, $4, 1, $5 - 34560000000 FROM n",
        )
        .bind(after).bind(until).bind(self.wanted).bind(checksum).bind(now).execute(c).await.map(drop))
        .doing(doing)?;
        within!(&mut *tx, c => sqlx::query(
            "/* sample::replicas */ INSERT INTO replicas (repository_id, fileserver_id, state, version, checksum, checksum_key, \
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
        .bind(after).bind(until).bind(self.fileservers).bind(self.racks).bind(self.wanted).bind(self.stale)
        .bind(self.seed).bind(now).bind(checksum).execute(c).await.map(drop))
        .doing(doing)
    }

    async fn counters(&self, tx: &mut Tx, now: Millis) -> Result<()> {
        let doing = "counting a sample";
        within!(&mut *tx, c => sqlx::query(
            "/* sample::counters */ UPDATE counters SET value = CASE name WHEN 'fileservers' THEN $1 WHEN 'replicas' THEN CAST($2 AS BIGINT) * $3 \
                    ELSE $2 END WHERE name IN ('fileservers', 'replicas', 'repositories', 'repository_id')",
        )
        .bind(self.fileservers).bind(self.repositories).bind(self.wanted).execute(c).await.map(drop))
        .doing(doing)?;
        within!(&mut *tx, c => sqlx::query(
            "/* sample::held */ INSERT INTO counters (name, value) SELECT 'replicas@' || CAST(fileserver_id AS TEXT), count(*) \
               FROM replicas GROUP BY fileserver_id",
        )
        .execute(c).await.map(drop))
        .doing(doing)?;
        within!(&mut *tx, c => sqlx::query(
            "/* sample::name */ INSERT INTO fleet (id, fleet_id, checksum_key_id, checksum_key, created_at) \
             VALUES (1, $1, 1, $2, $3) ON CONFLICT (id) DO UPDATE SET fleet_id = $1, created_at = $3",
        )
        .bind(NAME).bind(CHECKSUM.as_slice()).bind(now).execute(c).await.map(drop))
        .doing(doing)
    }
}

/// Refuses what is not empty; tells the moment.
async fn empty(tx: &mut Tx) -> Result<Millis> {
    let doing = "looking whether the database is empty";
    if tx.engine() == Engine::Postgres {
        within!(&mut *tx, c => sqlx::query(
            "/* sample::alone, postgres */ LOCK TABLE fleet, fileservers, repositories, replicas IN ACCESS EXCLUSIVE MODE",
        )
        .execute(c).await.map(drop))
        .doing(doing)?;
    }
    let (there, now): (i64, Millis) = within!(&mut *tx, c => sqlx::query_as(
        "/* sample::there */ SELECT (SELECT count(*) FROM fileservers) + (SELECT count(*) FROM parts) \
                + (SELECT count(*) FROM (SELECT id FROM repositories LIMIT 1) r), now FROM clock",
    )
    .fetch_one(c).await)
    .doing(doing)?;
    if there == 0 {
        return Ok(now);
    }
    Err(DatabaseError::Refused(
        "the database holds a fleet already: a sample is made in an empty one, and this one stays as it is"
            .to_owned(),
    ))
}

/// Takes away what would be kept up row by row, and is made at once from all rows afterwards: its definitions.
async fn lay_aside(tx: &mut Tx) -> Result<Vec<String>> {
    let doing = "laying indexes aside";
    if tx.engine() == Engine::Postgres {
        // Triggers and foreign keys sleep until the transaction ends. An emptied table is written without a log
        // where wal_level is minimal.
        for text in [
            "/* sample::sleep, postgres */ SELECT set_config('session_replication_role', 'replica', true), \
                    set_config('jit', 'off', true), set_config('maintenance_work_mem', '1GB', true)",
            "/* sample::anew, postgres */ TRUNCATE pushes, replicas, repositories",
        ] {
            within!(&mut *tx, c => sqlx::query(text).execute(c).await.map(drop)).doing(doing)?;
        }
    }
    let text = tx.engine().text(
        "/* sample::aside, sqlite */ SELECT 'DROP ' || type || ' ' || name, sql FROM sqlite_master \
          WHERE type IN ('index', 'trigger') AND tbl_name IN ('repositories', 'replicas') AND sql IS NOT NULL",
        "/* sample::aside, postgres */ SELECT 'DROP INDEX ' || CAST(i.indexrelid AS regclass), pg_get_indexdef(i.indexrelid) \
           FROM pg_index i WHERE i.indrelid = CAST('replicas' AS regclass) AND i.indpred IS NULL AND NOT i.indisunique",
    );
    let found: Vec<(String, String)> =
        within!(&mut *tx, c => sqlx::query_as(text).fetch_all(c).await).doing(doing)?;
    let mut aside = Vec::new();
    for (drop, text) in found {
        define(tx, drop).await?;
        aside.push(text);
    }
    Ok(aside)
}

#[allow(clippy::disallowed_types, reason = "definitions that the database's own catalogue gave")]
async fn define(tx: &mut Tx, text: String) -> Result<()> {
    within!(&mut *tx, c => sqlx::query(sqlx::AssertSqlSafe(text)).persistent(false).execute(c).await.map(drop))
        .doing("making indexes anew")
}

/// Leaves a sample nothing but its keys, for comparison: no index and no trigger of this program's.
///
/// # Errors
/// When the engine fails.
pub async fn strip(db: &Database) -> Result<()> {
    let mut tx = timeouts::begin(db, timeouts::BULK).await?;
    let text = tx.engine().text(
        "/* sample::all, sqlite */ SELECT 'DROP ' || type || ' ' || name FROM sqlite_master \
          WHERE type IN ('index', 'trigger') AND tbl_name IN ('repositories', 'replicas') AND sql IS NOT NULL",
        "/* sample::all, postgres */ SELECT 'DROP INDEX ' || CAST(indexrelid AS regclass) FROM pg_index \
          WHERE indrelid IN (CAST('replicas' AS regclass), CAST('repositories' AS regclass)) AND NOT indisunique \
         UNION ALL SELECT 'DROP TRIGGER ' || tgname || ' ON ' || CAST(tgrelid AS regclass) FROM pg_trigger \
          WHERE tgrelid IN (CAST('replicas' AS regclass), CAST('repositories' AS regclass)) AND NOT tgisinternal",
    );
    let found: Vec<String> = within!(&mut tx, c => sqlx::query_scalar(text).fetch_all(c).await)
        .doing("looking for indexes and triggers")?;
    for text in found {
        define(&mut tx, text).await?;
    }
    tx.commit().await
}

/// Has every fileserver called at this address, below its name; all are there, as if nothing had happened.
///
/// # Errors
/// When the engine fails.
pub async fn call_at(db: &Database, url: &str) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* sample::call_at */ UPDATE fileservers SET url = $1 || '/' || name, health = 'online', counts = TRUE, offline_ms = 0, \
                health_since = (SELECT now FROM clock) - 2592000000, seen_at = NULL",
    )
    .bind(url).execute(p).await.map(drop))
    .doing("giving a sample's fileservers their address")
}

/// As autovacuum would a while later.
async fn analyze(db: &Database) -> Result<()> {
    let Pools::Postgres(server) = db.pools() else { return Ok(()) };
    for text in [
        "/* sample::analyze, postgres */ VACUUM (ANALYZE) repositories, replicas",
        "/* sample::analyze_small, postgres */ ANALYZE fileservers, racks, counters, suspect",
    ] {
        server.execute_unbounded(text).await.doing("analyzing a sample")?;
    }
    Ok(())
}
