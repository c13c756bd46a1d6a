//! Records which replicas lack a copy of an LFS object.
//!
//! An upload records its object and the replicas that missed it in one transaction, under the
//! repository's lock. A replica that is added earlier is therefore recorded as lacking the object,
//! and the copy to one that is added later finds the record.

use std::collections::BTreeSet;

use trued_model::fleet::quorum;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::lfs::{LfsObject, LfsOid};
use trued_model::write_gate::{LfsWrite, Permit};

use super::{mark_changed, upsert};
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::{Ids, Strings};
use crate::repository_lock::lock;
use crate::{Database, Result};

/// Objects that one transaction writes. Pushes to the repository wait for it.
const ROWS_PER_TRANSACTION: usize = 500;

/// The result of [`record_upload`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordedUpload {
    Stored,
    /// The purge is repeated, which deletes the new copies.
    Purged,
    /// The replicas or the fleet's store have changed meanwhile. Nothing was written.
    NoQuorum,
}

/// Records an object that the `holders` have just stored, and makes a backup due.
pub async fn record_upload(
    db: &Database,
    permit: Permit<LfsWrite>,
    object: LfsObject,
    holders: &[FileserverId],
) -> Result<RecordedUpload> {
    let holders = Ids::of(holders);
    retry_conflicts(|| try_record_upload(db, permit.id(), object, &holders)).await
}

async fn try_record_upload(
    db: &Database,
    id: RepositoryId,
    object: LfsObject,
    holders: &Ids,
) -> Result<RecordedUpload> {
    // The lock orders this with a change of the store, which looks for objects under its own.
    let count = r"/* lfs::count_holders */
        SELECT p.voter_count,
               (SELECT count(*)
                  FROM replicas r
                 WHERE r.repository_id = p.id
                   AND r.fileserver_id + 0 {IN $2}
                   AND r.state IN ('live', 'leaving')),
               (SELECT count(*) FROM replicas r WHERE r.repository_id = p.id),
               EXISTS (SELECT 1 FROM lfs_missing_copies WHERE repository_id = $1 AND oid = $3)
          FROM repositories p
         WHERE p.id = $1
           AND EXISTS (SELECT 1
                         FROM fleet_settings
                        WHERE lfs_store = 'fileservers'
                         {FOR KEY SHARE})";
    let found = r"/* lfs::clear_uploaded */
        DELETE FROM lfs_missing_copies
         WHERE repository_id = $1 AND fileserver_id + 0 {IN $2} AND oid = $3";
    let missed = r"/* lfs::record_missed */
        INSERT INTO lfs_missing_copies (repository_id, oid, fileserver_id, since)
        SELECT repository_id, $3, fileserver_id, (SELECT now FROM clock)
          FROM replicas
         WHERE repository_id = $1 AND NOT (fileserver_id + 0 {IN $2})
            ON CONFLICT (repository_id, oid, fileserver_id) DO NOTHING";

    let oid = object.oid.to_string();
    let mut tx = Tx::begin(db).await?;
    mark_changed(&mut tx, id).await?;
    let row: Option<(i64, i64, i64, bool)> =
        tx.query(count).bind(id).bind(holders).bind(&oid).fetch_optional().await?;
    let Some((voters, copies, replicas, was_missing)) = row else {
        return Ok(RecordedUpload::NoQuorum);
    };
    if copies < i64::from(quorum(u32::try_from(voters).unwrap_or(u32::MAX))) {
        return Ok(RecordedUpload::NoQuorum);
    }

    let is_replicated = true;
    let is_intact = upsert(&mut tx, id, &oid, object.size, is_replicated).await?;
    if was_missing {
        tx.query(found).bind(id).bind(holders).bind(&oid).execute().await?;
    }
    if copies < replicas {
        tx.query(missed).bind(id).bind(holders).bind(&oid).execute().await?;
    }
    tx.commit().await?;
    Ok(if is_intact { RecordedUpload::Stored } else { RecordedUpload::Purged })
}

/// Returns the objects that a replica is recorded to lack.
pub async fn missing(
    db: &Database,
    id: RepositoryId,
    fileserver: FileserverId,
) -> Result<BTreeSet<LfsOid>> {
    let sql = r"/* lfs::missing_copies */
        SELECT oid
          FROM lfs_missing_copies
         WHERE repository_id = $1 AND fileserver_id = $2";
    let oids: Vec<String> = db.read(sql).bind(id).bind(fileserver).scalars().await?;
    Ok(oids.iter().filter_map(|oid| oid.parse().ok()).collect())
}

/// Records that a replica lacks these objects. Does nothing if there is no such replica.
pub async fn record_missing(
    db: &Database,
    id: RepositoryId,
    fileserver: FileserverId,
    oids: &[LfsOid],
) -> Result<()> {
    let sql = r"/* lfs::record_missing */
        INSERT INTO lfs_missing_copies (repository_id, oid, fileserver_id, since)
        SELECT repository_id, oid, $2, (SELECT now FROM clock)
          FROM lfs_objects
         WHERE repository_id = $1
           AND oid {IN $3}
           AND EXISTS (SELECT 1 FROM replicas WHERE repository_id = $1 AND fileserver_id = $2)
            ON CONFLICT (repository_id, oid, fileserver_id) DO NOTHING";
    write_in_batches(db, id, fileserver, sql, oids).await
}

/// Records that a replica no longer lacks these objects.
pub async fn clear_missing(
    db: &Database,
    id: RepositoryId,
    fileserver: FileserverId,
    oids: &[LfsOid],
) -> Result<()> {
    let sql = r"/* lfs::clear_missing */
        DELETE FROM lfs_missing_copies
         WHERE repository_id = $1 AND fileserver_id = $2 AND oid {IN $3}";
    write_in_batches(db, id, fileserver, sql, oids).await
}

async fn write_in_batches(
    db: &Database,
    id: RepositoryId,
    fileserver: FileserverId,
    sql: &'static str,
    oids: &[LfsOid],
) -> Result<()> {
    for batch in oids.chunks(ROWS_PER_TRANSACTION) {
        let mut tx = Tx::begin(db).await?;
        lock(&mut tx, id).await?;
        tx.query(sql).bind(id).bind(fileserver).bind(texts(batch)).execute().await?;
        tx.commit().await?;
    }
    Ok(())
}

/// Records that the former external store no longer has these objects.
pub async fn record_moved(db: &Database, id: RepositoryId, oids: &[LfsOid]) -> Result<()> {
    let sql = r"/* lfs::record_moved */
        UPDATE lfs_objects
           SET replicated = TRUE
         WHERE repository_id = $1 AND oid {IN $2}";
    for batch in oids.chunks(ROWS_PER_TRANSACTION) {
        let mut tx = Tx::begin(db).await?;
        lock(&mut tx, id).await?;
        tx.query(sql).bind(id).bind(texts(batch)).execute().await?;
        tx.commit().await?;
    }
    Ok(())
}

/// Returns the fileservers that have a quarantined or untracked replica of the repository.
pub async fn leftovers(db: &Database, id: RepositoryId) -> Result<Vec<FileserverId>> {
    let sql = r"/* lfs::leftovers */
        SELECT fileserver_id
          FROM quarantine
         WHERE repository_id = $1
         UNION
        SELECT fileserver_id
          FROM inventory_drift
         WHERE repository_id = $1 AND found = 'untracked'";
    db.read(sql).bind(id).scalars().await
}

/// Returns the fileservers that an operator has declared lost.
pub async fn lost_fileservers(db: &Database) -> Result<Vec<FileserverId>> {
    let sql = r"/* lfs::lost_fileservers */
        SELECT id
          FROM fileservers
         WHERE lost_at IS NOT NULL";
    db.read(sql).scalars().await
}

/// Returns the replicas that lack an object which another replica has, as `(repository, other,
/// lacking)`. The lacking one cannot justify the other's removal.
pub(crate) async fn behind(
    tx: &mut Tx,
    repositories: &Ids,
) -> Result<BTreeSet<(RepositoryId, FileserverId, FileserverId)>> {
    let sql = r"/* lfs::behind */
        SELECT DISTINCT g.repository_id, r.fileserver_id, g.fileserver_id
          FROM lfs_gaps g
          JOIN replicas r ON r.repository_id = g.repository_id
         WHERE g.repository_id {IN $1}
           AND (SELECT m.since
                  FROM lfs_missing_copies m
                 WHERE m.repository_id = g.repository_id
                   AND m.oid = g.oid
                   AND m.fileserver_id = r.fileserver_id) IS NULL";
    let rows: Vec<_> = tx.query(sql).bind(repositories).fetch_all().await?;
    Ok(rows.into_iter().collect())
}

fn texts(oids: &[LfsOid]) -> Strings {
    Strings(oids.iter().map(LfsOid::to_string).collect())
}
