//! Records the LFS objects that each repository should have, and their state.
//!
//! An object is stored before it is recorded. A process that reads an intact record and then finds
//! no object has therefore found a loss. The record of a purged object is a tombstone, which no
//! statement changes back.

pub mod choice;
pub mod copies;
pub mod sizes;

use trued_model::id::RepositoryId;
use trued_model::lfs::LfsState;
use trued_model::write_gate::{LfsWrite, Permit, Purge};
use trued_model::{ByteSize, Timestamp};

use super::{backups, records};
use crate::engine::transaction::{Transactional, Tx, retry_conflicts};
use crate::engine::values::Strings;
use crate::repository_lock::lock;
use crate::{Database, Result};

/// A row of `lfs_objects`.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct LfsRecord {
    /// SHA-256 hash of the content, in hexadecimal.
    pub oid: String,
    #[sqlx(rename = "bytes")]
    pub size: ByteSize,
    /// The state at `checked_at`.
    pub state: LfsState,
    /// When the state was established, or [`Timestamp::EPOCH`] while a scrub is requested.
    pub checked_at: Timestamp,
    /// Whether the object lives with the replicas, and not in an external store.
    #[sqlx(rename = "replicated")]
    pub is_replicated: bool,
}

impl LfsRecord {
    /// Describes an object that was found and has not been read.
    pub const fn unchecked(oid: String, size: ByteSize, is_replicated: bool) -> Self {
        Self { oid, size, state: LfsState::Intact, checked_at: Timestamp::EPOCH, is_replicated }
    }
}

/// Returns the records of those `oids` that have one, in no particular order.
pub async fn find(db: &Database, id: RepositoryId, oids: Vec<String>) -> Result<Vec<LfsRecord>> {
    let sql = r"/* lfs::find */
        SELECT oid, bytes, state, checked_at, replicated
          FROM lfs_objects
         WHERE repository_id = $1 AND oid {IN $2}";
    let oids = Strings(oids);
    db.read(sql).bind(id).bind(&oids).fetch_all().await
}

/// Returns up to `limit` of a repository's records, in the order of their IDs, starting after
/// `after`.
pub async fn page(
    db: &Database,
    id: RepositoryId,
    after: &str,
    limit: i64,
) -> Result<Vec<LfsRecord>> {
    let sql = r"/* lfs::page */
        SELECT oid, bytes, state, checked_at, replicated
          FROM lfs_objects
         WHERE repository_id = $1 AND oid > $2
         ORDER BY oid
         LIMIT $3";
    db.read(sql).bind(id).bind(after).bind(limit).fetch_all().await
}

/// Returns up to `limit` of a repository's records in `state`, least recently checked first.
pub async fn oldest(
    db: &Database,
    id: RepositoryId,
    state: LfsState,
    limit: i64,
) -> Result<Vec<LfsRecord>> {
    let sql = r"/* lfs::oldest */
        SELECT oid, bytes, state, checked_at, replicated
          FROM lfs_objects
         WHERE repository_id = $1 AND state = $2
         ORDER BY checked_at
         LIMIT $3";
    db.read(sql).bind(id).bind(state).bind(limit).fetch_all().await
}

/// Records an intact copy in an external store, or of an object that has a record. Makes a backup
/// due. Returns `false` if the object was purged meanwhile. The purge is then repeated, which
/// deletes the new copy.
pub async fn record_stored(
    db: &Database,
    permit: Permit<LfsWrite>,
    oid: &str,
    size: ByteSize,
) -> Result<bool> {
    retry_conflicts(|| try_record_stored(db, permit.id(), oid, size)).await
}

async fn try_record_stored(
    db: &Database,
    id: RepositoryId,
    oid: &str,
    size: ByteSize,
) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    mark_changed(&mut tx, id).await?;
    let is_replicated = false;
    let is_intact = upsert(&mut tx, id, oid, size, is_replicated).await?;
    tx.commit().await?;
    Ok(is_intact)
}

/// An existing record keeps `replicated`, which only the end of its move changes.
async fn upsert(
    tx: &mut Tx,
    id: RepositoryId,
    oid: &str,
    size: ByteSize,
    is_replicated: bool,
) -> Result<bool> {
    let sql = r"/* lfs::record_stored */
        INSERT INTO lfs_objects (repository_id, oid, bytes, state, checked_at, replicated)
        VALUES ($1, $2, $3, 'intact', (SELECT now FROM clock), $4)
            ON CONFLICT (repository_id, oid) DO UPDATE
           SET bytes = excluded.bytes,
               checked_at = excluded.checked_at,
               state = CASE
                         WHEN lfs_objects.state IN ('purging', 'purged') THEN 'purging'
                         ELSE 'intact'
                       END
        RETURNING state = 'intact'";
    tx.query(sql).bind(id).bind(oid).bind(size).bind(is_replicated).scalar().await
}

/// Makes a backup due and schedules comparisons. Also locks the repository, which orders the
/// transactions that write several of its records.
async fn mark_changed(tx: &mut Tx, id: RepositoryId) -> Result<()> {
    backups::mark_changed(tx, id).await?;
    let sql = r"/* lfs::schedule_comparisons */
        UPDATE repositories
           SET lfs_verified_at = (SELECT now FROM clock)
         WHERE id = $1 AND lfs_verified_at IS NULL";
    tx.query(sql).bind(id).execute().await?;
    Ok(())
}

/// Requests a scrub of objects that a store has, and records those that have no record, for example
/// after the database was restored. Does not change damaged or purged objects.
pub async fn record_unchecked(
    db: &Database,
    id: RepositoryId,
    records: &[LfsRecord],
) -> Result<()> {
    let sql = r"/* lfs::record_unchecked */
        INSERT INTO lfs_objects (repository_id, oid, bytes, state, checked_at, replicated)
        VALUES ($1, $2, $3, 'intact', 0, $4)
            ON CONFLICT (repository_id, oid) DO UPDATE
           SET checked_at = 0
         WHERE lfs_objects.state = 'intact'";
    let mut tx = Tx::begin(db).await?;
    mark_changed(&mut tx, id).await?;
    for LfsRecord { oid, size, is_replicated, .. } in records {
        tx.query(sql).bind(id).bind(oid).bind(size).bind(is_replicated).execute().await?;
    }
    tx.commit().await
}

/// Gives a new fork these records of its source, which the caller has locked. Returns `false` if
/// one of them is no longer intact.
pub(crate) async fn copy_records(
    tx: &mut Tx,
    source: RepositoryId,
    fork: RepositoryId,
    oids: &[String],
    are_replicated: bool,
) -> Result<bool> {
    const BATCH_SIZE: usize = 5_000;
    if oids.is_empty() {
        return Ok(true);
    }
    // `|| ''` hides the indexes on the state, so each row is found by its primary key.
    let sql = r"/* lfs::copy_records */
        INSERT INTO lfs_objects (repository_id, oid, bytes, state, checked_at, replicated)
        SELECT $1, oid, bytes, state, checked_at, $4
          FROM lfs_objects
         WHERE repository_id = $2
           AND oid {IN $3}
           AND state || '' = 'intact'";
    for batch in oids.chunks(BATCH_SIZE) {
        let copied = tx
            .query(sql)
            .bind(fork)
            .bind(source)
            .bind(Strings(batch.to_vec()))
            .bind(are_replicated)
            .execute()
            .await?;
        if copied != batch.len() as u64 {
            return Ok(false);
        }
    }
    mark_changed(tx, fork).await?;
    Ok(true)
}

/// Gives each record a new state. A record that has changed since it was read keeps its state,
/// because an upload or a purge is more recent than the caller's check.
pub async fn record_states(
    db: &Database,
    id: RepositoryId,
    changes: &[(&LfsRecord, LfsState)],
) -> Result<()> {
    // `|| ''` and `+ 0` hide the indexes on these columns, so the row is found by its primary key.
    let update = r"/* lfs::record_state */
        UPDATE lfs_objects
           SET state = $5, checked_at = (SELECT now FROM clock)
         WHERE repository_id = $1
           AND oid = $2
           AND state || '' = $3
           AND checked_at + 0 = $4";

    // A store rarely loses only one object, so all repositories are compared with it. A loss that
    // this comparison is going to find anyway does not start it again.
    let suspect_store = r"/* lfs::suspect_store */
        UPDATE fleet_settings
           SET lfs_suspect_since = (SELECT now FROM clock)
         WHERE EXISTS (
                 SELECT 1
                   FROM repositories
                  WHERE id = $1
                    AND (lfs_verified_at = 0 OR lfs_verified_at >= lfs_suspect_since))";

    let mut tx = Tx::begin(db).await?;
    lock(&mut tx, id).await?;
    let mut found_loss = false;
    for (record, state) in changes {
        let written = tx
            .query(update)
            .bind(id)
            .bind(&record.oid)
            .bind(record.state)
            .bind(record.checked_at)
            .bind(state)
            .execute()
            .await?;
        if written > 0 && *state == LfsState::Missing {
            found_loss = true;
        }
    }
    if found_loss {
        tx.query(suspect_store).bind(id).execute().await?;
    }
    tx.commit().await
}

/// Writes tombstones. A repair then deletes the copies.
pub async fn purge(db: &dyn Transactional, permit: Permit<Purge>, oids: &[String]) -> Result<()> {
    let id = permit.id();
    let sql = r"/* lfs::purge */
        INSERT INTO lfs_objects (repository_id, oid, bytes, state, checked_at, replicated)
        VALUES ($1, $2, 0, 'purging', (SELECT now FROM clock),
                EXISTS (SELECT 1 FROM fleet_settings WHERE lfs_store = 'fileservers'))
            ON CONFLICT (repository_id, oid) DO UPDATE
           SET state = 'purging', checked_at = excluded.checked_at";
    let mut tx = Tx::begin(db).await?;
    records::mark_changed(&mut tx, &[id]).await?;
    mark_changed(&mut tx, id).await?;
    for oid in oids {
        tx.query(sql).bind(id).bind(oid).execute().await?;
    }
    tx.commit().await
}

/// Records that a repository's records were compared with the stores.
pub async fn record_comparison(db: &Database, id: RepositoryId) -> Result<()> {
    let sql = r"/* lfs::record_comparison */
        UPDATE repositories
           SET lfs_verified_at = (
                 SELECT now
                   FROM clock
                  WHERE EXISTS (SELECT 1 FROM lfs_objects WHERE repository_id = $1))
         WHERE id = $1";
    let mut tx = Tx::begin(db).await?;
    // Without the lock, the update could miss a repository's first object.
    lock(&mut tx, id).await?;
    tx.query(sql).bind(id).execute().await?;
    tx.commit().await
}

/// Requests a comparison, even for a repository that is not known to have objects.
pub async fn request_comparison(db: &Database, id: RepositoryId) -> Result<()> {
    let sql = r"/* lfs::request_first_comparison */
        UPDATE repositories
           SET lfs_verified_at = 0
         WHERE id = $1";
    db.write(sql).bind(id).execute().await?;
    Ok(())
}

/// Requests a scrub of all objects and a comparison, which also retries the lost ones.
pub(crate) async fn request_scrub(tx: &mut Tx, id: RepositoryId) -> Result<()> {
    for sql in [
        r"/* lfs::request_comparison */
          UPDATE repositories
             SET lfs_verified_at = 0
           WHERE id = $1 AND lfs_verified_at IS NOT NULL",
        r"/* lfs::request_scrub */
          UPDATE lfs_objects
             SET checked_at = 0
           WHERE repository_id = $1 AND state = 'intact'",
    ] {
        tx.query(sql).bind(id).execute().await?;
    }
    Ok(())
}

/// Returns the names of up to `limit` repositories that `goal` has findings for.
pub async fn reported_repositories(db: &Database, goal: &str, limit: usize) -> Result<Vec<String>> {
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    let sql = r"/* lfs::reported_repositories */
        SELECT p.name
          FROM (SELECT repository_id
                  FROM findings
                 WHERE goal = $1
                 ORDER BY subject
                 LIMIT $2) n
          JOIN repositories p ON p.id = n.repository_id
         ORDER BY p.name";
    db.read(sql).bind(goal).bind(limit).scalars().await
}
