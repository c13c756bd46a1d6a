//! Two-phase removal of a replica: the intent is recorded before the disk is touched, and the
//! outcome afterwards.
//!
//! The intent transaction locks the repository row at the version of the other replicas' checksums.
//! It requires that no push is open and that enough other countable replicas are in sync, then
//! marks the replica. From then on the replica serves no reads, does not vote, and must be treated
//! as possibly deleted.

use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::id::{FileserverId, RepositoryId};

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::replicas::{WriteOutcome, lock_and_check};
use crate::repositories::lock;
use crate::{Database, Result, SqlContext};

/// Result of recording a removal intent. Only `Marked` writes anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalDecision {
    /// The replica is now in state `removing`.
    Marked,
    /// The version changed, a push is open, or the repository was removed.
    RepositoryChanged,
    /// A newer attempt has superseded this epoch.
    StaleEpoch,
    /// The removal would leave the repository under-replicated.
    StillNeeded {
        /// Number of other healthy replicas.
        others: i64,
        replication_factor: u32,
    },
    /// The replica does not exist, or is neither live nor leaving.
    NotFound,
}

/// Records the intent to remove a replica. `confirmed` lists the other replicas whose agents
/// reported the authoritative checksum at `version`.
pub async fn begin(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    version: i64,
    epoch: i64,
    confirmed: &[FileserverId],
) -> Result<RemovalDecision> {
    // A replica cannot justify its own removal.
    let confirmed = Ids(confirmed.iter().filter(|id| **id != fileserver).map(|id| id.0).collect());
    retry_conflicts(|| try_begin(db, repository, fileserver, version, epoch, &confirmed)).await
}

async fn try_begin(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    version: i64,
    epoch: i64,
    confirmed: &Ids,
) -> Result<RemovalDecision> {
    let mut tx = Tx::begin(db).await?;
    let row = match lock_and_check(&mut tx, repository, Some(version), epoch).await? {
        Ok(row) => row,
        Err(WriteOutcome::StaleEpoch) => return Ok(RemovalDecision::StaleEpoch),
        Err(_) => return Ok(RemovalDecision::RepositoryChanged),
    };
    let others = count_healthy(&mut tx, repository, confirmed).await?;
    if others < i64::from(row.replication_factor) {
        return Ok(RemovalDecision::StillNeeded {
            others,
            replication_factor: row.replication_factor,
        });
    }

    let marked = tx
        .query(
            r"/* removals::begin */
              UPDATE replicas
                 SET state = 'removing', state_since = (SELECT now FROM clock)
               WHERE repository_id = $1
                 AND fileserver_id = $2
                 AND state IN ('live', 'leaving')",
        )
        .bind(repository)
        .bind(fileserver)
        .execute()
        .await
        .sql_context("marking a replica for removal")?;
    if marked != 1 {
        return Ok(RemovalDecision::NotFound);
    }
    tx.commit().await?;
    Ok(RemovalDecision::Marked)
}

/// Counts the replicas in `among` that are live, countable, in sync and reachable.
pub(crate) async fn count_healthy(
    tx: &mut Tx,
    repository: RepositoryId,
    among: &Ids,
) -> Result<i64> {
    let sql = tx.engine().sql(
        r"/* removals::count_healthy, sqlite */
          SELECT count(*)
            FROM replicas r
            JOIN fileservers f ON f.id = r.fileserver_id
           WHERE r.repository_id = $1
             AND r.fileserver_id IN (SELECT value FROM json_each($2))
             AND r.state = 'live'
             AND r.in_sync
             AND f.counts_for_replication
             AND f.health <> 'offline'
             AND f.empty_since IS NULL",
        r"/* removals::count_healthy, postgres */
          SELECT count(*)
            FROM replicas r
            JOIN fileservers f ON f.id = r.fileserver_id
           WHERE r.repository_id = $1
             AND r.fileserver_id = ANY($2)
             AND r.state = 'live'
             AND r.in_sync
             AND f.counts_for_replication
             AND f.health <> 'offline'
             AND f.empty_since IS NULL",
    );
    tx.query(sql)
        .bind(repository)
        .bind(among)
        .scalar()
        .await
        .sql_context("counting remaining healthy replicas")
}

/// Cancels the removal of a replica that is still on disk and is needed. The replica becomes
/// `leaving`, with the checksum that its agent reported at `version`.
pub async fn cancel(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    version: i64,
    epoch: i64,
    checksum: &Checksum,
) -> Result<WriteOutcome> {
    retry_conflicts(|| try_cancel(db, repository, fileserver, version, epoch, checksum)).await
}

async fn try_cancel(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    version: i64,
    epoch: i64,
    checksum: &Checksum,
) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    let row = match lock_and_check(&mut tx, repository, Some(version), epoch).await? {
        Ok(row) => row,
        Err(rejection) => return Ok(rejection),
    };

    let in_sync = row.checksum.as_ref() == Some(checksum);
    let updated = tx
        .query(
            r"/* removals::cancel */
              UPDATE replicas
                 SET state = 'leaving',
                     state_since = (SELECT now FROM clock),
                     checksum = $4,
                     checksum_key = $5,
                     in_sync = $6,
                     version = CASE WHEN $6 THEN $3 ELSE version END,
                     out_of_sync_since = CASE
                                           WHEN $6 THEN NULL
                                           ELSE COALESCE(out_of_sync_since, (SELECT now FROM clock))
                                         END
               WHERE repository_id = $1
                 AND fileserver_id = $2
                 AND state = 'removing'",
        )
        .bind(repository)
        .bind(fileserver)
        .bind(version)
        .bind(checksum.sum.to_vec())
        .bind(checksum.key)
        .bind(in_sync)
        .execute()
        .await
        .sql_context("cancelling a replica removal")?;
    if updated != 1 {
        return Ok(WriteOutcome::RepositoryChanged);
    }
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

/// Details of a replica that its agent moved to quarantine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuarantineRecord {
    /// Path relative to the agent's storage root.
    pub path: String,
    /// Bytes on disk.
    pub bytes: ByteSize,
    pub reason: String,
}

/// Completes a removal: deletes the replica row and records the quarantine entry, which is `None`
/// if nothing was on disk. Also works if the repository was removed meanwhile.
pub async fn finish(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
    quarantined: Option<&QuarantineRecord>,
) -> Result<WriteOutcome> {
    retry_conflicts(|| try_finish(db, repository, fileserver, epoch, quarantined)).await
}

async fn try_finish(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
    quarantined: Option<&QuarantineRecord>,
) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    match lock(&mut tx, repository).await? {
        Some(row) if row.repair_epoch == epoch => {}
        Some(_) => return Ok(WriteOutcome::StaleEpoch),
        None => return Ok(WriteOutcome::RepositoryChanged),
    }
    let deleted = delete_replica(&mut tx, repository, fileserver).await?;
    if deleted != 1 {
        return Ok(WriteOutcome::RepositoryChanged);
    }
    if let Some(quarantined) = quarantined {
        record_quarantine(&mut tx, repository, fileserver, quarantined).await?;
    }
    clear_inventory_flags(&mut tx, repository, fileserver).await?;
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

/// Deletes the replica row if it is in state `removing`. Returns the number of rows deleted.
pub(crate) async fn delete_replica(
    tx: &mut Tx,
    repository: RepositoryId,
    fileserver: FileserverId,
) -> Result<u64> {
    tx.query(
        r"/* removals::delete_replica */
          DELETE FROM replicas
           WHERE repository_id = $1
             AND fileserver_id = $2
             AND state = 'removing'",
    )
    .bind(repository)
    .bind(fileserver)
    .execute()
    .await
    .sql_context("deleting a removed replica")
}

/// Clears inventory flags, which refer to the removed replica.
pub(crate) async fn clear_inventory_flags(
    tx: &mut Tx,
    repository: RepositoryId,
    fileserver: FileserverId,
) -> Result<()> {
    tx.query(
        r"/* removals::clear_inventory_flags */
          DELETE FROM inventory_drift
           WHERE repository_id = $1 AND fileserver_id = $2",
    )
    .bind(repository)
    .bind(fileserver)
    .execute()
    .await
    .sql_context("clearing a removed replica's inventory flags")?;
    Ok(())
}

async fn record_quarantine(
    tx: &mut Tx,
    repository: RepositoryId,
    fileserver: FileserverId,
    quarantined: &QuarantineRecord,
) -> Result<()> {
    tx.query(
        r"/* removals::record_quarantine */
          INSERT INTO quarantine (repository_id, fileserver_id, path, since, reason, bytes)
          SELECT $1, $2, $3, now, $4, $5
            FROM clock
           WHERE true
              ON CONFLICT DO NOTHING",
    )
    .bind(repository)
    .bind(fileserver)
    .bind(&quarantined.path)
    .bind(&quarantined.reason)
    .bind(quarantined.bytes)
    .execute()
    .await
    .sql_context("recording a quarantined replica")?;
    Ok(())
}
