//! The lock on a repository's row, which orders its pushes, repairs and webhook events.

use crate::engine::transaction::Tx;
use crate::engine::values::Ids;
use crate::{Engine, Result};
use trued_model::fleet::Repository;
use trued_model::id::RepositoryId;

/// Reads a row, with or without its lock.
pub(crate) const BY_ID: &str = r"/* repositories::by_id */
    SELECT id, name, object_format, bytes, replication_factor, voter_count, version,
           checksum, checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at,
           record_version
      FROM repositories
     WHERE id = $1";

/// Reads several rows, with or without their locks.
pub(crate) const BY_IDS: &str = r"/* repositories::by_ids */
    SELECT id, name, object_format, bytes, replication_factor, voter_count, version,
           checksum, checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at,
           record_version
      FROM repositories
     WHERE id {IN $1}";

/// The order in which to lock several repositories without a deadlock.
pub(crate) const IN_ID_ORDER: &str = r"/* repositories::lock_all */
    SELECT id
      FROM repositories
     WHERE id {IN $1}
     ORDER BY id";

/// Locks and returns a repository row. Must precede any write to its replicas, epochs, version or
/// voter count.
pub(crate) async fn lock(tx: &mut Tx, id: RepositoryId) -> Result<Option<Repository>> {
    tx.query_locking(BY_ID, "FOR NO KEY UPDATE").bind(id).fetch_optional().await
}

/// Like [`lock`], but treats a removed repository as absent.
pub(crate) async fn lock_live(tx: &mut Tx, id: RepositoryId) -> Result<Option<Repository>> {
    Ok(lock(tx, id).await?.filter(|row| row.removed_at.is_none()))
}

/// Locks repository rows in ID order. Does nothing on SQLite, where the transaction already locks
/// the file.
pub(crate) async fn lock_all(tx: &mut Tx, ids: &Ids) -> Result<()> {
    if tx.engine() == Engine::Sqlite {
        return Ok(());
    }

    tx.query_locking(IN_ID_ORDER, "FOR NO KEY UPDATE").bind(ids).execute().await?;
    Ok(())
}

/// Returns whether a push is open. The result stays valid until the transaction ends if the
/// repository row is locked.
pub(crate) async fn push_is_open(tx: &mut Tx, id: RepositoryId) -> Result<bool> {
    let open: i64 = tx
        .query(
            r"/* repository_lock::push_is_open */
              SELECT count(*)
                FROM pushes
               WHERE repository_id = $1 AND state = 'open'",
        )
        .bind(id)
        .scalar()
        .await?;
    Ok(open > 0)
}
