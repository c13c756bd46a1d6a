//! Moves the replicas of a removed repository, which an undelete needs.
//!
//! Every row of a removed repository is in state `removing`, and `in_sync` says whether an undelete
//! can use it. An unfinished copy is therefore an ordinary row that is out of sync: a purge deletes
//! it, and after an undelete a resync rebuilds it.

use trued_model::ByteSize;
use trued_model::base::SharedBase;
use trued_model::id::{FileserverId, RepositoryId};

use super::guards::WriteOutcome;
use super::removals;
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::repository_lock::lock;
use crate::{Database, Result};

/// A replica of a removed repository, and the epoch of the attempt that changes it.
#[derive(Debug, Clone, Copy)]
pub struct RemovedReplica {
    pub repository: RepositoryId,
    pub fileserver: FileserverId,
    /// The attempt's epoch.
    pub epoch: i64,
}

/// Locks the repository. Returns why nothing may be written, if it was undeleted or purged or the
/// epoch is stale.
async fn lock_removed(tx: &mut Tx, replica: RemovedReplica) -> Result<Option<WriteOutcome>> {
    Ok(match lock(tx, replica.repository).await?.filter(|row| row.removed_at.is_some()) {
        None => Some(WriteOutcome::RepositoryChanged),
        Some(row) => (row.repair_epoch != replica.epoch).then_some(WriteOutcome::StaleEpoch),
    })
}

/// Records that the replica cannot be used for an undelete, and inserts its row if there is none.
/// Must precede every change to its files.
pub async fn invalidate(db: &Database, replica: RemovedReplica) -> Result<WriteOutcome> {
    retry_conflicts(|| try_invalidate(db, replica)).await
}

async fn try_invalidate(db: &Database, replica: RemovedReplica) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    if let Some(rejection) = lock_removed(&mut tx, replica).await? {
        return Ok(rejection);
    }

    tx.query(
        r"/* removed_replicas::insert */
          INSERT INTO replicas (repository_id, fileserver_id, state, state_since)
          SELECT $1, $2, 'removing', now
            FROM clock
           WHERE true
              ON CONFLICT (repository_id, fileserver_id) DO NOTHING",
    )
    .bind(replica.repository)
    .bind(replica.fileserver)
    .execute()
    .await?;

    mark_out_of_sync(&mut tx, replica.repository, replica.fileserver).await?;
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

async fn mark_out_of_sync(tx: &mut Tx, id: RepositoryId, fileserver: FileserverId) -> Result<()> {
    tx.query(
        r"/* removed_replicas::mark_out_of_sync */
          UPDATE replicas
             SET in_sync = FALSE,
                 checksum = NULL,
                 checksum_key = NULL,
                 out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock))
           WHERE repository_id = $1 AND fileserver_id = $2",
    )
    .bind(id)
    .bind(fileserver)
    .execute()
    .await?;
    Ok(())
}

/// Records that `copy` has the authoritative checksum and occupies `bytes`, and that it takes the
/// place of the replica on `replaces`.
pub async fn finish_copy(
    db: &Database,
    copy: RemovedReplica,
    bytes: ByteSize,
    base: Option<SharedBase>,
    replaces: FileserverId,
) -> Result<WriteOutcome> {
    retry_conflicts(|| try_finish_copy(db, copy, bytes, base, replaces)).await
}

async fn try_finish_copy(
    db: &Database,
    copy: RemovedReplica,
    bytes: ByteSize,
    base: Option<SharedBase>,
    replaces: FileserverId,
) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    if let Some(rejection) = lock_removed(&mut tx, copy).await? {
        return Ok(rejection);
    }

    let updated = tx
        .query(
            r"/* removed_replicas::finish_copy */
              UPDATE replicas
                 SET in_sync = TRUE,
                     out_of_sync_since = NULL,
                     corruption = NULL,
                     bytes = $3,
                     base_id = $4,
                     shared_bytes = $5,
                     version = p.version,
                     checksum = p.checksum,
                     checksum_key = p.checksum_key,
                     verified_at = (SELECT now FROM clock)
                FROM repositories p
               WHERE p.id = $1
                 AND replicas.repository_id = $1
                 AND replicas.fileserver_id = $2",
        )
        .bind(copy.repository)
        .bind(copy.fileserver)
        .bind(bytes)
        .bind(base.map(|base| base.id))
        .bind(base.map_or(ByteSize::ZERO, |base| base.bytes))
        .execute()
        .await?;
    if updated != 1 {
        return Ok(WriteOutcome::RepositoryChanged);
    }
    mark_out_of_sync(&mut tx, copy.repository, replaces).await?;
    removals::clear_inventory_flags(&mut tx, &[(copy.repository, copy.fileserver)]).await?;
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

/// Returns the fileservers that have yet to store the repository's record.
pub async fn without_record(db: &Database, id: RepositoryId) -> Result<Vec<FileserverId>> {
    db.read(
        r"/* removed_replicas::without_record */
          SELECT fileserver_id
            FROM due_records
           WHERE repository_id = $1
             AND fileserver_id {IN (SELECT r.fileserver_id
                                      FROM replicas r
                                     WHERE r.repository_id = $1)}",
    )
    .bind(id)
    .scalars()
    .await
}
