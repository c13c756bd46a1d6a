//! Builds the small fleet on which a plan checks that standard faults heal.
//!
//! Fileservers and repositories are modelled on real ones, because a goal may select by their
//! names, sizes and labels. Outages, exceptions and circuit breakers are not copied: a fault that
//! does not heal before a change would hide the harm of that change.

use sqlx::types::Json;
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_model::simulation::{Fault, NewFileserver};

use super::{SimulationDatabase, Snapshot, run};
use crate::{Database, Result};

const COPIED: [&str; 5] =
    ["racks", "fileservers", "fileserver_labels", "repositories", "repository_labels"];

/// Enough for four replicas in a fleet without fileservers. No real name has a space.
const ADDED_FILESERVERS: [&str; 7] =
    ["spare 1", "spare 2", "spare 3", "spare 4", "offline 1", "offline 2", "offline lost"];

/// Turns the copied repositories into casualties, one for each fault in `$1`. The label
/// `drill fault` says which.
const CREATE_CASUALTIES: [&str; 2] = [
    r"/* simulation::insert_casualties, simulation */
      INSERT INTO repositories
             (id, name, bytes, replication_factor, version, checksum, checksum_key, created_at,
              last_pushed_at, last_used_at, backup_due_since, parent_id)
      SELECT COALESCE((SELECT max(id) FROM repositories), 0) + row_number() OVER (),
             COALESCE(p.name, 'example') || ' ' || fault.value, COALESCE(p.bytes, 1000),
             CASE WHEN p.replication_factor > 3 THEN 4 ELSE 3 END, 2, zeroblob(32), 1,
             now - 86400000, now - 3600000, now - 3600000,
             CASE fault.value WHEN 'outdated-backup' THEN now - 3600000 END, p.parent_id
        FROM json_each($1) fault, clock
        LEFT JOIN repositories p ON p.removed_at IS NULL",
    r"/* simulation::label_casualties, simulation */
      INSERT INTO repository_labels (repository_id, key, value)
      SELECT c.id, 'drill fault', fault.value
        FROM json_each($1) fault
        JOIN repositories c ON c.name LIKE '% ' || fault.value
       UNION ALL
      SELECT c.id, l.key, l.value
        FROM json_each($1) fault, repository_labels l
        JOIN repositories p ON p.id = l.repository_id
        JOIN repositories c ON c.name = p.name || ' ' || fault.value",
];

const INJECT_FAULTS: [&str; 9] = [
    r"/* simulation::delete_models, simulation */
      DELETE FROM repositories
       WHERE id NOT IN (SELECT repository_id FROM repository_labels WHERE key = 'drill fault')",
    r"/* simulation::configure_stores, simulation */
      UPDATE fleet_settings
         SET backup_store = 'simulated', lfs_store = 'fileservers'",
    r"/* simulation::reset_fileservers, simulation */
      UPDATE fileservers
         SET health = CASE WHEN name LIKE 'offline %' THEN 'offline' ELSE 'online' END,
             counts_for_replication = name <> 'offline lost',
             intent = 'serve', empty_since = NULL, compared_start_id = start_id,
             capacity = 1 << 46, disk_free = 1 << 46, disk_used = 0, disk_state = 'ok',
             inodes_total = 0",
    r"/* simulation::place_casualties, simulation */
      INSERT INTO replicas
             (repository_id, fileserver_id, state, version, checksum, checksum_key, in_sync, bytes,
              verified_at, state_since)
      SELECT p.id, f.id, 'live', p.version, p.checksum, p.checksum_key, TRUE, p.bytes,
             p.last_pushed_at, p.created_at
        FROM repositories p
        JOIN repository_labels l ON l.repository_id = p.id AND l.key = 'drill fault'
        JOIN (SELECT id, name, row_number() OVER (ORDER BY id) AS place FROM fileservers) f
          ON CASE l.value
             WHEN 'missing-replica' THEN f.place < p.replication_factor
             WHEN 'lost-fileserver' THEN f.place < p.replication_factor OR f.name = 'offline lost'
             WHEN 'last-replica' THEN f.place = 1 OR f.name IN ('offline 1', 'offline 2')
             ELSE f.place <= p.replication_factor END",
    r"/* simulation::inject_stale_replica, simulation */
      UPDATE replicas
         SET in_sync = FALSE, version = 1, checksum = randomblob(32),
             out_of_sync_since = (SELECT now FROM clock)
       WHERE fileserver_id = (SELECT min(id) FROM fileservers)
         AND repository_id IN (SELECT id FROM repositories WHERE name LIKE '% stale-replica')",
    r"/* simulation::inject_drift, simulation */
      INSERT INTO inventory_drift (repository_id, fileserver_id, found, generation, since)
      SELECT id, (SELECT min(id) FROM fileservers), 'changed', 0, last_pushed_at
        FROM repositories
       WHERE name LIKE '% changed-on-disk'",
    r"/* simulation::inject_open_push, simulation */
      INSERT INTO pushes
             (repository_id, state, base_version, epoch, router, commands, voters, opened_at,
              lease_until)
      SELECT id, 'open', version, 0, 'simulated', '[]', '[]', last_pushed_at, last_pushed_at
        FROM repositories
       WHERE name LIKE '% in-doubt-push'",
    r"/* simulation::inject_lfs_objects, simulation */
      INSERT INTO lfs_objects (repository_id, oid, bytes, state, checked_at, replicated)
      SELECT id, hex(checksum), 1,
             CASE WHEN name LIKE '% missing-lfs-object' THEN 'missing' ELSE 'intact' END,
             last_pushed_at, TRUE
        FROM repositories
       WHERE name LIKE '% missing-lfs-object' OR name LIKE '% missing-lfs-copy'",
    r"/* simulation::inject_missing_lfs_copy, simulation */
      INSERT INTO lfs_missing_copies (repository_id, oid, fileserver_id, since)
      SELECT repository_id, oid, (SELECT min(id) FROM fileservers), checked_at
        FROM lfs_objects
       WHERE state = 'intact'",
];

/// A repository that was given a fault, as it is now.
#[derive(Debug, sqlx_macros::FromRow)]
pub struct Casualty {
    pub id: RepositoryId,
    pub fault: Fault,
    pub replication_factor: i64,
    pub healthy_count: i64,
    pub has_stale_replica: bool,
}

impl SimulationDatabase {
    /// Creates a fleet that has each [`Fault`] once for each of the repositories `models`, or once
    /// if there are none.
    pub async fn with_faults(live: &Database, models: &[RepositoryId]) -> Result<Self> {
        let fleet = Self::create().await?;
        fleet.restore(&Snapshot::read_tables(live, &fleet, Some(models), &COPIED).await?).await?;
        for name in ADDED_FILESERVERS {
            let new = NewFileserver { rack: name.to_owned(), ..NewFileserver::default() };
            fleet.add(name, &new, ByteSize::ZERO).await?;
        }
        for sql in CREATE_CASUALTIES {
            run(fleet.database.write(sql).bind(Json(Fault::ALL))).await?;
        }
        for sql in INJECT_FAULTS {
            run(fleet.database.write(sql)).await?;
        }
        Ok(fleet)
    }

    pub async fn casualties(&self) -> Result<Vec<Casualty>> {
        let query = self.database.read(
            r"/* simulation::casualties, simulation */
              SELECT p.repository_id AS id, l.value AS fault, p.replication_factor, p.healthy_count,
                     p.intact_count < p.complete_count AS has_stale_replica
                FROM repository_redundancy p
                JOIN repository_labels l USING (repository_id)
               WHERE l.key = 'drill fault'",
        );
        query.fetch_all().await
    }
}
