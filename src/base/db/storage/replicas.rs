//! Replica creation and checksum recording.
//!
//! Every checksum write first locks the repository row (`FOR NO KEY UPDATE` on PostgreSQL), then
//! requires the version at which the checksums were taken and that no push is open. Without the
//! lock, a concurrent commit could leave a stale replica marked as in sync.

use sqlx::types::Json;
use trued_model::ByteSize;
use trued_model::base::BaseId;
use trued_model::checksum::Checksum;
use trued_model::fleet::Repository;
use trued_model::id::{FileserverId, RepositoryId};

use super::guards::{WriteOutcome, lock_and_check};
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::repository_lock::push_is_open;
use crate::{Database, Result};

pub use copies::{begin_copy, finish_copy};
pub use trued_model::wire::PackStats;

mod copies;

/// Measurements of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaMeasurement {
    pub fileserver_id: FileserverId,
    /// Its checksum, or `None` if it is corrupt or missing.
    pub checksum: Option<Checksum>,
    /// Bytes on disk, if measured.
    pub bytes: Option<ByteSize>,
    pub pack_stats: Option<PackStats>,
    /// The inventory generation, if this was a full verification. Sets `verified_at` and clears
    /// inventory flags up to this generation.
    pub verified_generation: Option<i64>,
}

/// JSON form of a measurement, for bulk updates.
#[derive(serde::Serialize)]
struct MeasurementRow {
    repository_id: RepositoryId,
    version: i64,
    fileserver_id: FileserverId,
    checksum: Option<String>,
    checksum_key: Option<i64>,
    in_sync: bool,
    bytes: Option<ByteSize>,
    packs: Option<i64>,
    loose: Option<i64>,
    indexed: Option<bool>,
    unpacked_bytes: Option<ByteSize>,
    old_packs: Option<i64>,
    base_id: Option<BaseId>,
    /// `None` leaves the recorded base as it is.
    shared_bytes: Option<ByteSize>,
    generation: Option<i64>,
}

impl MeasurementRow {
    fn new(repository: &Repository, measured: &ReplicaMeasurement) -> Self {
        let checksum = measured.checksum.as_ref();
        Self {
            repository_id: repository.id,
            version: repository.version,
            fileserver_id: measured.fileserver_id,
            checksum: checksum.map(|checksum| hex::encode(checksum.sum)),
            checksum_key: checksum.map(|checksum| checksum.key),
            in_sync: checksum.is_some() && checksum == repository.checksum.as_ref(),
            bytes: measured.bytes,
            packs: measured.pack_stats.map(|stats| stats.packs),
            loose: measured.pack_stats.map(|stats| stats.loose),
            indexed: measured.pack_stats.map(|stats| stats.indexed),
            unpacked_bytes: measured.pack_stats.map(|stats| stats.unpacked_bytes),
            old_packs: measured.pack_stats.map(|stats| stats.old_packs),
            base_id: measured.pack_stats.and_then(|stats| stats.base).map(|base| base.id),
            shared_bytes: measured
                .pack_stats
                .map(|stats| stats.base.map_or(ByteSize::ZERO, |base| base.bytes)),
            generation: measured.verified_generation,
        }
    }
}

/// Atomically records measurements of several replicas at `version`. Derives `in_sync` and
/// `out_of_sync_since` from the authoritative checksum; a missing checksum means corrupt. Skips
/// replicas in state `creating` and those with corrupt objects, since a matching ref checksum does
/// not prove their integrity. Raises the voter count like [`finish_copy`].
pub async fn record(
    db: &Database,
    repository: RepositoryId,
    version: i64,
    epoch: i64,
    measured: &[ReplicaMeasurement],
) -> Result<WriteOutcome> {
    retry_conflicts(|| try_record(db, repository, version, epoch, measured)).await
}

async fn try_record(
    db: &Database,
    repository: RepositoryId,
    version: i64,
    epoch: i64,
    measured: &[ReplicaMeasurement],
) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    let row = match lock_and_check(&mut tx, repository, Some(version), epoch).await? {
        Ok(row) => row,
        Err(rejection) => return Ok(rejection),
    };

    let rows: Vec<MeasurementRow> =
        measured.iter().map(|replica| MeasurementRow::new(&row, replica)).collect();
    let are_new = false;
    write_measurements(&mut tx, &rows, are_new).await?;
    clear_flags(&mut tx, repository, &rows).await?;
    if let Some(bytes) = largest_intact(measured)
        && bytes != row.bytes
    {
        update_repository_sizes(&mut tx, &[(repository, bytes.as_i64())]).await?;
    }
    if row.voter_count < row.replication_factor {
        raise_voter_count(&mut tx, repository).await?;
    }
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

/// `+ 0` forces a lookup by the IDs in `$1`. The planner expects 100 rows of any JSON. A new
/// copy counts as scrubbed, because its agent has checked every object.
const RECORD: &str = r"/* replicas::record */
    UPDATE replicas
       SET state = CASE WHEN $3 THEN 'live' ELSE replicas.state END,
           state_since = CASE
                           WHEN $3 THEN (SELECT now FROM clock)
                           ELSE replicas.state_since
                         END,
           scrubbed_at = CASE WHEN $3 THEN (SELECT now FROM clock) ELSE replicas.scrubbed_at END,
           checksum = {sqlite: unhex(t.checksum)} {postgres: decode(t.checksum, 'hex')},
           checksum_key = t.checksum_key,
           in_sync = t.in_sync,
           version = CASE WHEN $3 OR t.in_sync THEN t.version ELSE replicas.version END,
           out_of_sync_since = CASE
                                 WHEN t.in_sync THEN NULL
                                 ELSE COALESCE(replicas.out_of_sync_since,
                                               (SELECT now FROM clock))
                               END,
           bytes = COALESCE(t.bytes, replicas.bytes),
           packs = COALESCE(t.packs, replicas.packs),
           loose = COALESCE(t.loose, replicas.loose),
           indexed = COALESCE(t.indexed, replicas.indexed),
           unpacked_bytes = COALESCE(t.unpacked_bytes, replicas.unpacked_bytes),
           old_packs = COALESCE(t.old_packs, replicas.old_packs),
           base_id = CASE
                       WHEN t.shared_bytes IS NULL THEN replicas.base_id
                       ELSE t.base_id
                     END,
           shared_bytes = COALESCE(t.shared_bytes, replicas.shared_bytes),
           verified_at = CASE
                           WHEN $3 OR t.generation IS NOT NULL THEN (SELECT now FROM clock)
                           ELSE replicas.verified_at
                         END
      FROM {ROWS $2 AS t (repository_id BIGINT,
                          version BIGINT,
                          fileserver_id BIGINT,
                          checksum TEXT,
                          checksum_key BIGINT,
                          in_sync BOOLEAN,
                          bytes BIGINT,
                          packs BIGINT,
                          loose BIGINT,
                          indexed BOOLEAN,
                          unpacked_bytes BIGINT,
                          old_packs BIGINT,
                          base_id TEXT,
                          shared_bytes BIGINT,
                          generation BIGINT)}
     WHERE {postgres: replicas.repository_id {IN $1} AND}
           replicas.repository_id {postgres: + 0} = t.repository_id
       AND replicas.fileserver_id {postgres: + 0} = t.fileserver_id
       AND (replicas.state = 'creating') = $3
       AND replicas.corruption IS NULL
    RETURNING replicas.repository_id";

/// Stores measurements, and returns the repository of each replica that it changed. If they
/// `are_new`, it changes only replicas in state `creating`, which become live. Otherwise it changes
/// only the others.
async fn write_measurements(
    tx: &mut Tx,
    rows: &[MeasurementRow],
    are_new: bool,
) -> Result<Vec<RepositoryId>> {
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let ids = Ids(rows.iter().map(|row| row.repository_id.0).collect());
    tx.query(RECORD).bind(&ids).bind(Json(rows)).bind(are_new).scalars().await
}

pub(crate) const CLEAR_FLAGS: &str = r"/* replicas::clear_flags */
    DELETE FROM inventory_drift
     WHERE repository_id = $1
       AND fileserver_id = $2
       AND found IN ('changed', 'missing')
       AND generation <= $3";

/// Clears inventory flags up to the verified generation. Later changes stay flagged.
async fn clear_flags(tx: &mut Tx, repository: RepositoryId, rows: &[MeasurementRow]) -> Result<()> {
    for row in rows {
        let Some(generation) = row.generation else { continue };
        tx.query(CLEAR_FLAGS)
            .bind(repository)
            .bind(row.fileserver_id)
            .bind(generation)
            .execute()
            .await?;
    }
    Ok(())
}

fn largest_intact(measured: &[ReplicaMeasurement]) -> Option<ByteSize> {
    let intact = measured.iter().filter(|replica| replica.checksum.is_some());
    intact.filter_map(|replica| replica.bytes).max()
}

/// Sets the sizes of repositories, in bytes.
async fn update_repository_sizes(tx: &mut Tx, sizes: &[(RepositoryId, i64)]) -> Result<()> {
    if sizes.is_empty() {
        return Ok(());
    }
    let sql = r"/* replicas::update_repository_sizes */
        UPDATE repositories
           SET bytes = {sqlite: $2 ->> t.key FROM json_each($1) AS t}
                       {postgres: ($2::BIGINT[])[array_position($1, id)]}
         WHERE repositories.id = {sqlite: t.value} {postgres: ANY($1::BIGINT[])}";
    tx.query(sql).bind_pairs(sizes).execute().await?;
    Ok(())
}

/// Raises the voter count towards the replication factor if there are more live, in-sync replicas
/// than voters. Reachable replicas must still form a quorum, or the next push would fail. Nothing
/// else raises the count: not a failure, a returning fileserver or a higher replication factor
/// alone.
///
/// The caller must hold the repository row lock and have checked that no push is open.
pub(crate) async fn raise_voter_count(tx: &mut Tx, repository: RepositoryId) -> Result<()> {
    raise_voter_counts(tx, &Ids::of(&[repository])).await
}

async fn raise_voter_counts(tx: &mut Tx, repositories: &Ids) -> Result<()> {
    if repositories.0.is_empty() {
        return Ok(());
    }
    // `there` counts the reachable replicas: a majority of at most `2 * there - 1` voters.
    let sql = r"/* replicas::raise_voter_counts */
        UPDATE repositories
           SET voter_count = CASE
                               WHEN l.most < replication_factor THEN l.most
                               ELSE replication_factor
                             END
          FROM (SELECT c.repository_id,
                       CASE WHEN c.live < 2 * c.there THEN c.live ELSE 2 * c.there - 1 END AS most
                  FROM (SELECT r.repository_id,
                               count(*) AS live,
                               count(CASE
                                       WHEN f.health <> 'offline' AND f.empty_since IS NULL THEN 1
                                     END) AS there
                          FROM replicas r
                          JOIN fileservers f ON f.id = r.fileserver_id
                         WHERE r.repository_id {IN $1}
                           AND r.state = 'live'
                           AND r.in_sync
                         GROUP BY r.repository_id) AS c) AS l
         WHERE {postgres: id {IN $1} AND}
               id {postgres: + 0} = l.repository_id
           AND voter_count < replication_factor
           AND l.most > voter_count";
    tx.query(sql).bind(repositories).execute().await?;
    Ok(())
}

/// Returns a leaving, in-sync replica to the live state because it is needed again. Raises the
/// voter count like [`finish_copy`]. Returns [`WriteOutcome::RepositoryChanged`] if a push is open
/// or there is no such replica.
pub async fn reinstate(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
) -> Result<WriteOutcome> {
    retry_conflicts(|| try_reinstate(db, repository, fileserver, epoch)).await
}

async fn try_reinstate(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    if let Err(rejection) = lock_and_check(&mut tx, repository, None, epoch).await? {
        return Ok(rejection);
    }

    // Every push checks the replica's contents, but the voter count must not change during a push.
    if push_is_open(&mut tx, repository).await? {
        return Ok(WriteOutcome::RepositoryChanged);
    }

    let updated = tx
        .query(
            r"/* replicas::reinstate */
              UPDATE replicas
                 SET state = 'live', state_since = (SELECT now FROM clock)
               WHERE repository_id = $1
                 AND fileserver_id = $2
                 AND state = 'leaving'
                 AND in_sync",
        )
        .bind(repository)
        .bind(fileserver)
        .execute()
        .await?;
    if updated != 1 {
        return Ok(WriteOutcome::RepositoryChanged);
    }
    raise_voter_count(&mut tx, repository).await?;
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

/// Deletes the row of an unfinished replica. Affects only state `creating`.
pub async fn abandon_copy(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    if let Err(rejection) = lock_and_check(&mut tx, repository, None, epoch).await? {
        return Ok(rejection);
    }

    tx.query(
        r"/* replicas::abandon_copy */
          DELETE FROM replicas
           WHERE repository_id = $1
             AND fileserver_id = $2
             AND state = 'creating'",
    )
    .bind(repository)
    .bind(fileserver)
    .execute()
    .await?;
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}
