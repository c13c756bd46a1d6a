//! Which fileservers may store changes that the database has lost.
//!
//! A failover or a restore makes every fileserver unscanned at once, before any controller has
//! noticed. A fileserver is *compared* once its inventory has been compared with this database, and
//! *scanned* once the database has also recovered what that comparison found.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trued_model::Millis;
use trued_model::humanize::format_list;
use trued_model::id::FileserverId;
use trued_model::refusal::Refusal;
use trued_model::roll_forward::{ScanState, fewest_voters, may_hide_a_name};

use super::recovery_hold;
use crate::engine::values::Ids;
use crate::policy::fleet_settings;
use crate::topology::fileservers;
use crate::{Database, Engine, Result};

/// Longer than a controller takes to scan agents that kept running.
const MAX_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longer than a standby lags. An older database shows on the other disks that it went back.
const LONG_OFFLINE: Duration = Duration::from_mins(5);
const MAX_LISTED: usize = 5;

#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct UnscannedFileserver {
    pub id: FileserverId,
    pub name: String,
    pub is_compared: bool,
}

/// Omits fileservers that are retired or lost, and new ones.
pub async fn unscanned(db: &Database) -> Result<Vec<UnscannedFileserver>> {
    let sql = r"/* scans::unscanned */
        SELECT f.id, f.name, s.fileserver_id IS NOT NULL AS is_compared
          FROM fileservers f
          LEFT JOIN scanned_fileservers s
            ON s.fileserver_id = f.id
               {postgres: AND s.stamp = (SELECT oid
                                           FROM pg_database
                                          WHERE datname = current_database())
                                        || ':' || CAST(s.xmin AS TEXT)}
         WHERE f.intent <> 'retire'
           AND f.lost_at IS NULL
           AND f.compared_start_id IS NOT NULL
           AND s.is_settled IS NOT TRUE
         ORDER BY f.id";
    db.read(sql).fetch_all().await
}

/// Records that an unscanned fileserver has been compared, by a comparison that began after
/// [`unscanned`] returned it.
pub async fn record_compared(db: &Database, id: FileserverId) -> Result<()> {
    // A lost denial leaves no trace on a disk. SQLite is compared after every crash, which loses
    // nothing, so there only a recovery clears the readers.
    if db.engine() != Engine::Sqlite {
        crate::access::forge_readers::clear(db).await?;
    }
    record(db, &[id], false).await
}

/// Records that the database lacks nothing that these fileservers can prove.
pub async fn record_scanned(db: &Database, ids: &[FileserverId]) -> Result<()> {
    record(db, ids, true).await
}

async fn record(db: &Database, ids: &[FileserverId], is_settled: bool) -> Result<()> {
    let sql = r"/* scans::record */
        INSERT INTO scanned_fileservers (fileserver_id, is_settled, scanned_at, stamp)
        SELECT id, $2, (SELECT now FROM clock),
               {sqlite: ''}
               {postgres: (SELECT oid FROM pg_database WHERE datname = current_database())
                          || ':' || txid_current() % 4294967296}
          FROM fileservers
         WHERE id {IN $1}
            ON CONFLICT (fileserver_id) DO UPDATE
           SET is_settled = excluded.is_settled, scanned_at = excluded.scanned_at,
               stamp = excluded.stamp";
    db.write(sql).bind(Ids::of(ids)).bind(is_settled).execute().await?;
    Ok(())
}

/// Returns a value that changes with every failover and restart of the database server.
pub async fn server_start(db: &Database) -> Result<String> {
    let sql = r"/* scans::server_start */
        SELECT {sqlite: ''}
               {postgres: CAST(EXTRACT(EPOCH FROM pg_postmaster_start_time()) AS TEXT)}";
    db.read(sql).scalar().await
}

/// Marks a SQLite file at a clean stop. Keep `seal` outside of it, for [`distrust_file`].
pub async fn seal_file(db: &Database, seal: &str) -> Result<()> {
    if db.engine() == Engine::Sqlite {
        let sql = r"/* scans::seal_file */
            UPDATE scanned_fileservers
               SET stamp = $1";
        db.write(sql).bind(seal).execute().await?;
    }
    Ok(())
}

/// Makes all fileservers unscanned if the database is a SQLite file that may have been restored,
/// because it lacks the `seal` of the last stop.
pub async fn distrust_file(db: &Database, seal: Option<&str>) -> Result<()> {
    if db.engine() == Engine::Sqlite {
        let sql = r"/* scans::distrust_file */
            DELETE FROM scanned_fileservers
             WHERE stamp = '' OR stamp <> $1";
        db.write(sql).bind(seal.unwrap_or_default()).execute().await?;
    }
    Ok(())
}

/// Returns the names of the unscanned fileservers if they can form a write quorum, or else none.
pub async fn holding_names(db: &Database) -> Result<Vec<String>> {
    let mut unscanned = unscanned(db).await?;
    if unscanned.is_empty() {
        return Ok(Vec::new());
    }
    let went_back = recovery_hold::current(db).await?.is_some();
    if !went_back {
        let absent = long_offline(db).await?;
        unscanned.retain(|fileserver| !absent.contains(&fileserver.id));
    }
    let active = fileservers::active(db).await?;
    let fleet: Vec<_> = active
        .iter()
        .map(|row| ScanState {
            zone: row.zone.as_deref(),
            rack: &row.rack,
            is_unscanned: unscanned.iter().any(|other| other.id == row.id),
        })
        .collect();
    let voters = fewest_voters(fleet_settings::default_replication_factor(db).await?);
    let holds = may_hide_a_name(&fleet, voters, went_back);
    Ok(unscanned.into_iter().filter(|_| holds).map(|fileserver| fileserver.name).collect())
}

/// Returns the fileservers that were offline long before the first scan, which follows a failover
/// at once. A large fleet always has some, and they stored nothing that a standby missed.
async fn long_offline(db: &Database) -> Result<Vec<FileserverId>> {
    let sql = r"/* scans::long_offline */
        SELECT id
          FROM fileservers
         WHERE health = 'offline'
           AND health_since + $1 < (SELECT min(scanned_at) FROM scanned_fileservers)";
    db.read(sql).bind(Millis::from(LONG_OFFLINE)).scalars().await
}

/// Waits a few seconds until the unscanned fileservers cannot form a write quorum. Returns why a
/// name cannot be given out if they still can.
pub async fn wait(db: &Database) -> Result<Option<Refusal>> {
    let deadline = Instant::now() + MAX_WAIT;
    loop {
        let names = holding_names(db).await?;
        if names.is_empty() {
            return Ok(None);
        }
        if Instant::now() >= deadline {
            return Ok(Some(Refusal::held(format!(
                "the database may have gone back, so new names wait until a controller has \
                 scanned {}: try again",
                format_list(&names, MAX_LISTED)
            ))));
        }
        sleep(POLL_INTERVAL).await;
    }
}
