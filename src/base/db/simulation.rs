//! The private SQLite copy on which a plan runs. Its `clock` is a table, so time passes only when
//! the simulation says so. The statements here stand in for heartbeats and operators.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sqlx::types::Json;
use tempfile::TempDir;
use trued_model::finding::Finding;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::simulation::NewFileserver;
use trued_model::{ByteSize, Millis, Timestamp};

use crate::engine::Pools;
use crate::engine::query::Query;
use crate::engine::sqlite::SqliteBackend;
use crate::engine::transaction::Tx;
use crate::engine::values::Ids;
use crate::error::SqlContext as _;
use crate::reconcile::budgets::STORE_ALLOWANCE;
use crate::reconcile::goals;
use crate::topology::fileservers::ADD_RACK;
use crate::{Database, Result};

pub use drill::Casualty;
pub use snapshot::{Snapshot, random_repositories};

mod drill;
mod snapshot;

/// Most findings that are read at once.
const MAX_FINDINGS: i64 = 100_000;

const STOP_CLOCK: [&str; 2] = [
    r"/* simulation::drop_clock, simulation */
      DROP VIEW clock",
    r"/* simulation::create_clock, simulation */
      CREATE TABLE clock (now BIGINT NOT NULL)",
];

/// Attempts that were live in the snapshot start again, since no worker would finish them.
const RESTART_ATTEMPTS: [&str; 6] = [
    r"/* simulation::delete_new_replicas, simulation */
      DELETE FROM replicas
       WHERE state = 'creating'
         AND (repository_id, fileserver_id)
             IN (SELECT repository_id, destination_id FROM attempts)",
    r"/* simulation::reset_findings, simulation */
      UPDATE findings
         SET state = 'ready'
       WHERE state = 'running'",
    r"/* simulation::unlock_writes, simulation */
      UPDATE repositories
         SET write_lock_until = NULL, write_lock_reason = NULL, write_lock_attempt = NULL
       WHERE write_lock_attempt IS NOT NULL",
    r"/* simulation::delete_attempts, simulation */
      DELETE FROM attempts",
    // New rows must not reuse an ID of the history.
    r"/* simulation::delete_sequences, simulation */
      DELETE FROM sqlite_sequence
       WHERE name IN ('attempts', 'findings')",
    r"/* simulation::insert_sequences, simulation */
      INSERT INTO sqlite_sequence (name, seq)
      VALUES ('attempts', 1 << 52), ('findings', 1 << 52)",
];

/// Only tables that keep their size. If SQLite saw `findings` or `attempts` empty, it would scan
/// them in the outer loop of joins, and each dispatch round would take quadratic time.
const ANALYZE: [&str; 3] = [
    r"/* simulation::analyze_fileservers, simulation */
      ANALYZE fileservers",
    r"/* simulation::analyze_repositories, simulation */
      ANALYZE repositories",
    r"/* simulation::analyze_replicas, simulation */
      ANALYZE replicas",
];

/// A database for one simulation. Deleted on drop.
#[derive(Debug)]
pub struct SimulationDatabase {
    database: Database,
    /// Held for its `Drop`, which deletes the files.
    _directory: TempDir,
}

/// What a fileserver's replicas and its quarantine have gained, in bytes and inodes.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskGrowth {
    pub stored: i64,
    pub quarantined: i64,
    pub stored_inodes: i64,
    pub quarantined_inodes: i64,
}

/// A repository's size, and what it would take to lose it.
#[derive(Debug, Clone, Copy, sqlx_macros::FromRow)]
pub struct Spread {
    pub id: RepositoryId,
    pub bytes: ByteSize,
    pub lfs_bytes: ByteSize,
    /// Whether each replica stores the LFS objects.
    pub has_lfs_copies: bool,
    pub replication_factor: i64,
    /// Countable replicas, and their distinct racks and zones.
    pub replicas: i64,
    pub racks: i64,
    pub zones: i64,
}

impl Spread {
    /// Returns the space that one replica takes.
    pub fn replica_bytes(&self) -> ByteSize {
        if self.has_lfs_copies { self.bytes + self.lfs_bytes } else { self.bytes }
    }

    /// Returns the size of all copies of the LFS objects, without backups.
    pub fn all_lfs_bytes(&self) -> ByteSize {
        let copies = if self.has_lfs_copies { self.replicas } else { 1 };
        ByteSize::from_i64(self.lfs_bytes.as_i64().saturating_mul(copies))
    }
}

/// Returns the spread of these repositories, in a copy or in the live database. Omits removed ones.
pub async fn spreads(db: &Database, ids: &[RepositoryId]) -> Result<Vec<Spread>> {
    let sql = r"/* simulation::spreads */
        SELECT p.id, p.bytes, p.lfs_bytes, p.replication_factor,
               (SELECT l.bytes FROM lfs_sizes l
                 WHERE l.repository_id = p.id) IS NOT NULL AS has_lfs_copies,
               (SELECT count(*) FROM countable_replicas c WHERE c.repository_id = p.id) AS replicas,
               (SELECT count(DISTINCT c.rack_id)
                  FROM countable_replicas c
                 WHERE c.repository_id = p.id) AS racks,
               (SELECT count(DISTINCT COALESCE(c.zone, ''))
                  FROM countable_replicas c
                 WHERE c.repository_id = p.id) AS zones
          FROM repositories p
         WHERE p.id {IN $1} AND p.removed_at IS NULL";
    db.read(sql).bind(Ids::of(ids)).fetch_all().await
}

impl SimulationDatabase {
    /// Creates an empty, migrated database that never waits for the disk.
    pub async fn create() -> Result<Self> {
        let directory = tempfile::tempdir()
            .map_err(sqlx::Error::Io)
            .sql_context("creating a plan's database")?;
        let path = directory.path().join("plan.db").display().to_string();
        let pools = Pools::Sqlite(SqliteBackend::open_disposable(&path).await?);
        let database = Database::with_pools(format!("sqlite:{path}"), pools);
        database.migrate().await?;
        Ok(Self { database, _directory: directory })
    }

    pub const fn database(&self) -> &Database {
        &self.database
    }

    /// Fills the database and stops its clock at the time of the snapshot.
    pub async fn restore(&self, snapshot: &Snapshot) -> Result<()> {
        let mut tx = Tx::begin(&self.database).await?;
        for sql in STOP_CLOCK {
            run(tx.query(sql)).await?;
        }
        let query = tx.query(
            r"/* simulation::insert_clock, simulation */
              INSERT INTO clock (now)
              VALUES ($1)",
        );
        run(query.bind(snapshot.now)).await?;
        snapshot.write(&mut tx).await?;
        for sql in RESTART_ATTEMPTS {
            run(tx.query(sql)).await?;
        }
        for sql in ANALYZE {
            run(tx.query(sql)).await?;
        }
        tx.commit().await
    }

    /// Sets the time, and does what heartbeats and lease renewals would have done until then.
    pub async fn set_clock(&self, now: Timestamp) -> Result<()> {
        let mut tx = Tx::begin(&self.database).await?;
        for sql in [
            r"/* simulation::set_clock, simulation */
              UPDATE clock
                 SET now = $1",
            r"/* simulation::heartbeat, simulation */
              UPDATE fileservers
                 SET seen_at = $1
               WHERE health = 'online'",
            r"/* simulation::renew_leases, simulation */
              UPDATE attempts
                 SET lease_until = $1 + 60000
               WHERE state = 'running'",
        ] {
            run(tx.query(sql).bind(now)).await?;
        }
        tx.commit().await
    }

    /// Records that everything was scrubbed, repacked and restored on trial at this moment.
    pub async fn finish_maintenance(&self) -> Result<()> {
        for sql in [
            r"/* simulation::maintain_replicas, simulation */
              UPDATE replicas
                 SET scrubbed_at = now, repacked_at = now, packs = 1, loose = 0, unpacked_bytes = 0,
                     old_packs = 0, indexed = TRUE
                FROM clock",
            r"/* simulation::expire_objects, simulation */
              DELETE FROM object_expiries",
            r"/* simulation::verify_backups, simulation */
              UPDATE backup_chains
                 SET verified_at = now, unverified_points = 0, error = NULL
                FROM clock",
            r"/* simulation::scrub_lfs_objects, simulation */
              UPDATE lfs_objects
                 SET checked_at = now
                FROM clock",
        ] {
            run(self.database.write(sql)).await?;
        }
        Ok(())
    }

    /// Moves recorded traffic forward, so that waiting does not make every repository look idle.
    pub async fn shift_traffic(&self, by: Duration) -> Result<()> {
        // The detour through negative times avoids collisions in the primary key.
        let query = self.database.write(
            r"/* simulation::shift_and_negate_traffic, simulation */
              UPDATE traffic
                 SET minute = -(minute + $1 / 60000 * 60000)",
        );
        run(query.bind(Millis::from(by))).await?;
        let query = self.database.write(
            r"/* simulation::negate_traffic, simulation */
              UPDATE traffic
                 SET minute = -minute",
        );
        run(query).await
    }

    /// Records what a heartbeat would report after this growth. The quarantine counts only on a
    /// fileserver that reports its whole disk.
    pub async fn change_disk_use(&self, fileserver: FileserverId, by: DiskGrowth) -> Result<()> {
        let query = self.database.write(
            r"/* simulation::change_disk_use, simulation */
              UPDATE fileservers
                 SET disk_used = max(0, disk_used + $2 + whole_disk * $3),
                     disk_free = max(0, disk_free - $2 - $3),
                     inodes_used = max(0, inodes_used + $4 + whole_disk * $5) * (inodes_total > 0)
               WHERE id = $1",
        );
        let query = query.bind(fileserver).bind(by.stored).bind(by.quarantined);
        run(query.bind(by.stored_inodes).bind(by.quarantined_inodes)).await
    }

    /// Makes a fileserver one that has been offline since `since` and is past its grace period.
    pub async fn lose(&self, fileserver: FileserverId, since: Timestamp) -> Result<()> {
        let query = self.database.write(
            r"/* simulation::lose, simulation */
              UPDATE fileservers
                 SET health = 'offline', health_since = $2, counts_for_replication = FALSE
               WHERE id = $1",
        );
        run(query.bind(fileserver).bind(since)).await
    }

    /// Adds an empty, online fileserver, with as many inodes per byte as the others.
    pub async fn add(&self, name: &str, new: &NewFileserver, capacity: ByteSize) -> Result<()> {
        let query = self.database.write(ADD_RACK);
        run(query.bind(new.rack.as_str()).bind(new.zone.as_deref())).await?;
        let query = self.database.write(
            r"/* simulation::add_fileserver, simulation */
              INSERT INTO fileservers
                     (name, rack_id, url, health, health_since, counts_for_replication, capacity,
                      disk_free, seen_at, inodes_total)
              SELECT $1, k.id, 'https://simulated.invalid', 'online', now, TRUE, $3, $3, now,
                     (SELECT CAST(COALESCE(1.0 * $3 * sum(inodes_total) / sum(capacity), 0) AS INT)
                        FROM fileservers
                       WHERE inodes_total > 0)
                FROM racks k, clock
               WHERE k.name = $2",
        );
        run(query.bind(name).bind(new.rack.as_str()).bind(capacity)).await?;
        let query = self.database.write(
            r"/* simulation::add_labels, simulation */
              INSERT INTO fileserver_labels (fileserver_id, key, value)
              SELECT f.id, l.key, l.value
                FROM fileservers f, json_each($2) l
               WHERE f.name = $1",
        );
        run(query.bind(name).bind(Json(&new.labels))).await
    }

    /// Does what the background scan does after racks have changed their zones.
    pub async fn apply_zones(&self) -> Result<()> {
        let query = self.database.write(
            r"/* simulation::apply_zones, simulation */
              UPDATE repositories
                 SET uneven_from = (SELECT u.uneven_from
                                      FROM zone_evenness u
                                     WHERE u.repository_id = repositories.id)
               WHERE EXISTS (SELECT 1 FROM racks WHERE zone IS NOT NULL)",
        );
        run(query).await
    }

    /// Registers these goals with their file digests, and drops the findings of all others.
    /// As after an apply, the past repairs of changed and dropped goals cause no conflicts.
    pub async fn keep_goals(&self, digests: &BTreeMap<String, String>) -> Result<()> {
        let mut changed: BTreeSet<String> = digests.keys().cloned().collect();
        for status in goals::states(&self.database).await? {
            if digests.get(&status.goal) == status.digest.as_ref() {
                changed.remove(&status.goal);
            } else {
                changed.insert(status.goal);
            }
        }

        for sql in [
            r"/* simulation::register_goals, simulation */
              INSERT INTO goal_states (goal, state, digest)
              SELECT key, 'unknown', value
                FROM json_each($1)
               WHERE TRUE
                  ON CONFLICT (goal) DO UPDATE
                 SET digest = excluded.digest, population = NULL",
            r"/* simulation::delete_other_findings, simulation */
              DELETE FROM findings
               WHERE goal NOT IN (SELECT key FROM json_each($1))",
        ] {
            run(self.database.write(sql).bind(Json(digests))).await?;
        }

        let mut tx = Tx::begin(&self.database).await?;
        for goal in &changed {
            goals::mark_changed(&mut tx, goal).await?;
        }
        tx.commit().await
    }

    /// Sets the number of subjects that an operator has confirmed for a goal.
    pub async fn set_allowance(&self, goal: &str, subjects: Option<i64>) -> Result<()> {
        let query = self.database.write(STORE_ALLOWANCE);
        run(query.bind(goal).bind(subjects)).await
    }

    /// Ends pauses and approves circuit breakers. Returns whether there were any.
    pub async fn lift_holds(&self) -> Result<bool> {
        let mut lifted = 0;
        for sql in [
            r"/* simulation::end_pauses, simulation */
              DELETE FROM exceptions
               WHERE kind = 'pause'",
            r"/* simulation::approve_breakers, simulation */
              UPDATE circuit_breakers
                 SET tripped = FALSE, approved_at = (SELECT now FROM clock)
               WHERE tripped AND name NOT IN ('start', 'rebuilt')",
        ] {
            lifted += self.database.write(sql).execute().await?;
        }
        Ok(lifted > 0)
    }

    /// Ends the hold after a rebuild, as an apply does.
    pub async fn confirm_goals(&self) -> Result<()> {
        let query = self.database.write(
            r"/* simulation::confirm_goals, simulation */
              UPDATE fleet_settings
                 SET recovery_hold = NULL
               WHERE recovery_hold = 'policy'",
        );
        run(query).await
    }

    /// Returns the open findings that have a repair.
    pub async fn findings(&self) -> Result<Vec<Finding>> {
        let query = self.database.read(
            r"/* simulation::findings, simulation */
              SELECT *
                FROM findings
               WHERE repair IS NOT NULL
               ORDER BY id
               LIMIT $1",
        );
        query.bind(MAX_FINDINGS).fetch_all().await
    }

    /// Returns the name of every repository, including removed ones.
    pub async fn names(&self) -> Result<BTreeMap<RepositoryId, String>> {
        let query = self.database.read(
            r"/* simulation::names, simulation */
              SELECT id, COALESCE(removed_name, name)
                FROM repositories
               UNION ALL
              SELECT repository_id, name
                FROM tombstones",
        );
        let rows: Vec<(RepositoryId, String)> = query.fetch_all().await?;
        Ok(rows.into_iter().collect())
    }
}

async fn run(query: Query<'_>) -> Result<()> {
    query.execute().await.map(drop)
}
