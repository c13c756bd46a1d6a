//! Differences between agents' disks and the database. Only differences are stored, so the table is
//! empty in a healthy fleet.

use std::time::Duration;

use futures::future::join_all;
use sqlx::types::Json;
use trued_model::Millis;
use trued_model::Timestamp;
use trued_model::id::{FileserverId, RepositoryId};

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::repository_lock::lock_all;
use crate::{Database, Result, route_leases};

/// Repositories per transaction. A fileserver that lost all its data must not lock the whole fleet.
const BATCH_SIZE: usize = 1_000;
/// A push that closed this recently may be newer than the agent's report.
const RECENT_PUSH: Duration = Duration::from_mins(1);

/// Returns up to `limit` repositories with a live or leaving replica on a fileserver, ordered by
/// ID, starting after `after`.
pub async fn expected_repositories(
    db: &Database,
    fileserver: FileserverId,
    after: RepositoryId,
    limit: i64,
) -> Result<Vec<RepositoryId>> {
    db.read(
        r"/* inventory::expected */
          SELECT repository_id
            FROM replicas
           WHERE fileserver_id = $1
             AND repository_id > $2
             AND state IN ('live', 'leaving')
           ORDER BY repository_id
           LIMIT $3",
    )
    .bind(fileserver)
    .bind(after)
    .bind(limit)
    .scalars()
    .await
}

/// Returns those of `ids` that have a replica in any state on the fileserver, or an import in
/// progress.
pub async fn known_repositories(
    db: &Database,
    fileserver: FileserverId,
    ids: &[RepositoryId],
) -> Result<Vec<RepositoryId>> {
    let sql = r"/* inventory::known */
        SELECT repository_id
          FROM replicas
         WHERE fileserver_id = $1 AND repository_id {IN $2}
         UNION
        SELECT id
          FROM imports
         WHERE id {IN $2}";
    let ids = Ids::of(ids);
    db.read(sql).bind(fileserver).bind(&ids).scalars().await
}

/// Returns the replicas whose journalled version is ahead of the database with no open push to
/// explain it. Call it after querying the agent, so that any push the agent committed is either
/// open or closed in the database. An open push explains only the next version.
pub async fn ahead_of_database(
    db: &Database,
    journalled: &[(RepositoryId, i64)],
) -> Result<Vec<(RepositoryId, i64)>> {
    let sql = r"/* inventory::ahead_of_database */
        SELECT p.id, s.version
          FROM {ROWS $1 AS s (id BIGINT, version BIGINT)}
          JOIN repositories p ON p.id = s.id
         WHERE p.version < s.version
           AND p.removed_at IS NULL
           AND NOT EXISTS (SELECT 1
                             FROM pushes u
                            WHERE u.repository_id = p.id
                              AND u.state = 'open'
                              AND s.version = p.version + 1)
         ORDER BY p.id";
    db.read(sql).bind(Json(version_rows(journalled))).fetch_all().await
}

/// Like [`ahead_of_database`], including the replicas whose version an open push seems to explain.
pub async fn above_database(
    db: &Database,
    journalled: &[(RepositoryId, i64)],
) -> Result<Vec<RepositoryId>> {
    let sql = r"/* inventory::above_database */
        SELECT p.id
          FROM {ROWS $1 AS s (id BIGINT, version BIGINT)}
          JOIN repositories p ON p.id = s.id
         WHERE p.version < s.version AND p.removed_at IS NULL";
    db.read(sql).bind(Json(version_rows(journalled))).scalars().await
}

/// Returns the in-sync replicas whose journalled version is behind the database. Either the disk
/// was restored from a snapshot, along with the agent's metadata, or the version increased without
/// a push and verification will find them healthy. Skips repositories with recent pushes, for which
/// the agent's report may be outdated.
pub async fn rolled_back(
    db: &Database,
    fileserver: FileserverId,
    journalled: &[(RepositoryId, i64)],
) -> Result<Vec<RepositoryId>> {
    let sql = r"/* inventory::rolled_back */
        SELECT r.repository_id
          FROM {ROWS $2 AS s (id BIGINT, version BIGINT)}
          {sqlite: CROSS} JOIN replicas r ON r.repository_id = s.id AND r.fileserver_id = $1
         WHERE r.in_sync
           AND r.version > s.version
           AND NOT EXISTS (SELECT 1
                             FROM pushes u
                            WHERE u.repository_id = r.repository_id
                              AND (u.closed_at IS NULL
                                   OR u.closed_at > (SELECT now FROM clock) - $3))
         ORDER BY r.repository_id";
    db.read(sql)
        .bind(fileserver)
        .bind(Json(version_rows(journalled)))
        .bind(Millis::from(RECENT_PUSH))
        .scalars()
        .await
}

/// A position in the log of closed pushes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct ClosedPush {
    pub closed_at: Timestamp,
    pub id: i64,
    pub repository_id: RepositoryId,
}

/// Returns up to `limit` pushes that closed after `after`, in that order. Omits the recent ones,
/// whose repositories [`rolled_back`] would skip.
pub async fn settled_pushes(
    db: &Database,
    after: (Timestamp, i64),
    limit: i64,
) -> Result<Vec<ClosedPush>> {
    let sql = r"/* inventory::settled_pushes */
        SELECT closed_at, id, repository_id
          FROM pushes
         WHERE (closed_at, id) > ($1, $2)
           AND closed_at <= (SELECT now FROM clock) - $3
         ORDER BY closed_at, id
         LIMIT $4";
    let (closed_at, id) = after;
    db.read(sql)
        .bind(closed_at)
        .bind(id)
        .bind(Millis::from(RECENT_PUSH))
        .bind(limit)
        .fetch_all()
        .await
}

/// Result of one inventory comparison.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InventoryDiff {
    /// Expected but absent, with the inventory generation. Their checksums are cleared and they are
    /// marked out of sync.
    pub missing: Vec<(RepositoryId, i64)>,
    /// Modified outside the agent, with the inventory generation. They need verification.
    pub changed: Vec<(RepositoryId, i64)>,
    /// Present on disk but unknown to the database, with the inventory generation.
    pub untracked: Vec<(RepositoryId, i64)>,
    /// Ahead of the database, with the journalled version.
    pub ahead: Vec<(RepositoryId, i64)>,
    /// Consistent again. Their `missing` and `untracked` flags are cleared; only verification
    /// clears `changed`.
    pub consistent: Vec<RepositoryId>,
}

/// JSON form of a repository ID and its inventory generation.
#[derive(serde::Serialize)]
struct GenerationRow {
    id: RepositoryId,
    generation: i64,
}

/// JSON form of a repository ID and its journalled version.
#[derive(serde::Serialize)]
struct VersionRow {
    id: RepositoryId,
    version: i64,
}

/// Stores the differences, skipping existing flags, and returns the number of rows changed. The
/// comparison may be outdated, so only current replicas are flagged as missing or changed, and
/// neither replicas nor imports are flagged as untracked.
///
/// After a failure, earlier batches stay committed and the next comparison records the rest.
pub async fn record(
    db: &Database,
    fileserver: FileserverId,
    differences: &InventoryDiff,
) -> Result<u64> {
    let mut rows = 0;
    for chunk in differences.missing.chunks(BATCH_SIZE) {
        rows += retry_conflicts(|| flag_missing(db, fileserver, chunk)).await?;
    }
    for chunk in differences.changed.chunks(BATCH_SIZE) {
        rows += retry_conflicts(|| flag_changed(db, fileserver, chunk)).await?;
    }
    for chunk in differences.untracked.chunks(BATCH_SIZE) {
        rows += retry_conflicts(|| flag_untracked(db, fileserver, chunk)).await?;
    }
    for chunk in differences.ahead.chunks(BATCH_SIZE) {
        rows += record_replicas_ahead(db, fileserver, chunk).await?;
    }
    for chunk in differences.consistent.chunks(BATCH_SIZE) {
        let ids = Ids::of(chunk);
        rows += clear_flags(db, fileserver, &ids).await?;
        rows += clear_replicas_ahead(db, fileserver, &ids).await?;
    }
    Ok(rows)
}

fn generation_rows(chunk: &[(RepositoryId, i64)]) -> Vec<GenerationRow> {
    chunk.iter().map(|&(id, generation)| GenerationRow { id, generation }).collect()
}

fn version_rows(chunk: &[(RepositoryId, i64)]) -> Vec<VersionRow> {
    chunk.iter().map(|&(id, version)| VersionRow { id, version }).collect()
}

async fn flag_missing(
    db: &Database,
    fileserver: FileserverId,
    chunk: &[(RepositoryId, i64)],
) -> Result<u64> {
    let ids = Ids(chunk.iter().map(|(id, _)| id.0).collect());
    let mut tx = Tx::begin(db).await?;
    lock_all(&mut tx, &ids).await?;
    let sql = r"/* inventory::flag_missing */
        UPDATE replicas
           SET checksum = NULL,
               checksum_key = NULL,
               in_sync = FALSE,
               out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock))
         WHERE fileserver_id = $1
           AND repository_id {IN $2}
           AND state IN ('live', 'leaving')
           AND (in_sync OR checksum IS NOT NULL)";
    let invalidated = tx.query(sql).bind(fileserver).bind(&ids).execute().await?;
    let flags = flag(&mut tx, fileserver, "missing", chunk).await?;
    tx.commit().await?;
    Ok(invalidated + flags)
}

async fn flag_changed(
    db: &Database,
    fileserver: FileserverId,
    chunk: &[(RepositoryId, i64)],
) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let flags = flag(&mut tx, fileserver, "changed", chunk).await?;
    tx.commit().await?;
    Ok(flags)
}

/// Flags replicas. A repeated change updates the flag's generation, so that verifying the first
/// change cannot clear the second.
async fn flag(
    tx: &mut Tx,
    fileserver: FileserverId,
    kind: &str,
    chunk: &[(RepositoryId, i64)],
) -> Result<u64> {
    let sql = r"/* inventory::flag */
        INSERT INTO inventory_drift (repository_id, fileserver_id, found, generation, since)
        SELECT r.repository_id, r.fileserver_id,
               CAST($2 AS TEXT),
               s.generation,
               (SELECT now FROM clock)
          FROM {ROWS $3 AS s (id BIGINT, generation BIGINT)}
          JOIN replicas r ON r.repository_id = s.id AND r.fileserver_id = $1
         WHERE r.state IN ('live', 'leaving')
            ON CONFLICT (repository_id, fileserver_id) DO UPDATE
           SET found = excluded.found,
               generation = excluded.generation,
               since = CASE
                         WHEN inventory_drift.found = excluded.found THEN inventory_drift.since
                         ELSE excluded.since
                       END
         WHERE inventory_drift.found <> excluded.found
            OR (excluded.found = 'changed' AND inventory_drift.generation < excluded.generation)";
    tx.query(sql).bind(fileserver).bind(kind).bind(Json(generation_rows(chunk))).execute().await
}

async fn flag_untracked(
    db: &Database,
    fileserver: FileserverId,
    chunk: &[(RepositoryId, i64)],
) -> Result<u64> {
    let sql = r"/* inventory::flag_untracked */
        INSERT INTO inventory_drift (repository_id, fileserver_id, found, generation, since)
        SELECT s.id, $1, 'untracked', s.generation, (SELECT now FROM clock)
          FROM {ROWS $2 AS s (id BIGINT, generation BIGINT)}
         WHERE s.id NOT IN (SELECT id FROM imports)
           AND NOT EXISTS (SELECT 1
                             FROM replicas r
                            WHERE r.repository_id = s.id AND r.fileserver_id = $1)
            ON CONFLICT (repository_id, fileserver_id) DO UPDATE
           SET found = excluded.found,
               generation = excluded.generation,
               since = excluded.since
         WHERE inventory_drift.found <> excluded.found";
    db.write(sql).bind(fileserver).bind(Json(generation_rows(chunk))).execute().await
}

/// Returns once the routing map has no route that predates the new rows.
async fn record_replicas_ahead(
    db: &Database,
    fileserver: FileserverId,
    chunk: &[(RepositoryId, i64)],
) -> Result<u64> {
    let sql = r"/* inventory::record_replicas_ahead */
        INSERT INTO replicas_ahead (repository_id, fileserver_id, version, since)
        SELECT s.id, $1, s.version, (SELECT now FROM clock)
          FROM {ROWS $2 AS s (id BIGINT, version BIGINT)}
         WHERE true
            ON CONFLICT (repository_id, fileserver_id) DO UPDATE
           SET version = excluded.version
         WHERE replicas_ahead.version <> excluded.version";
    let rows = db.write(sql).bind(fileserver).bind(Json(version_rows(chunk))).execute().await?;
    let waits = chunk.iter().map(|&(id, _)| route_leases::wait_for_outdated_batched(db, id));
    join_all(waits).await;
    Ok(rows)
}

/// Deletes the `replicas_ahead` rows of these replicas if the database has caught up or the
/// repository no longer exists.
async fn clear_replicas_ahead(db: &Database, fileserver: FileserverId, ids: &Ids) -> Result<u64> {
    let sql = r"/* inventory::clear_replicas_ahead */
        DELETE FROM replicas_ahead
         WHERE fileserver_id = $1
           AND repository_id {IN $2}
           AND version <= COALESCE((SELECT p.version
                                      FROM repositories p
                                     WHERE p.id = replicas_ahead.repository_id),
                                   version)";
    db.write(sql).bind(fileserver).bind(ids).execute().await
}

async fn clear_flags(db: &Database, fileserver: FileserverId, ids: &Ids) -> Result<u64> {
    let sql = r"/* inventory::clear_flags */
        DELETE FROM inventory_drift
         WHERE fileserver_id = $1
           AND repository_id {IN $2}
           AND found IN ('missing', 'untracked')";
    db.write(sql).bind(fileserver).bind(ids).execute().await
}

/// Flags a replica as changed because an RPC failed in a way that suggests corruption. Uses the
/// last compared generation, so any later verification clears the flag.
pub async fn request_verification(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
) -> Result<()> {
    db.write(
        r"/* inventory::request_verification */
          INSERT INTO inventory_drift (repository_id, fileserver_id, found, generation, since)
          SELECT r.repository_id, r.fileserver_id, 'changed', f.inventory_generation,
                 (SELECT now FROM clock)
            FROM replicas r
            JOIN fileservers f ON f.id = r.fileserver_id
           WHERE r.repository_id = $1
             AND r.fileserver_id = $2
             AND r.state IN ('live', 'leaving')
              ON CONFLICT (repository_id, fileserver_id) DO NOTHING",
    )
    .bind(repository)
    .bind(fileserver)
    .execute()
    .await?;
    Ok(())
}

/// Marks an in-sync replica as unverified after it was seen to be faulty. Until it is verified,
/// other replicas are preferred as sources and it cannot justify a removal.
pub async fn mark_unverified(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
) -> Result<()> {
    db.write(
        r"/* inventory::mark_unverified */
          UPDATE replicas
             SET verified_at = NULL
           WHERE repository_id = $1
             AND fileserver_id = $2
             AND in_sync",
    )
    .bind(repository)
    .bind(fileserver)
    .execute()
    .await?;
    Ok(())
}

/// Counts, per fileserver, untracked replicas that have neither a repository row nor a tombstone.
pub async fn count_unknown(db: &Database) -> Result<Vec<(String, i64)>> {
    db.read(
        r"/* inventory::count_unknown */
          SELECT f.name, count(*)
            FROM inventory_drift i
            JOIN fileservers f ON f.id = i.fileserver_id
           WHERE i.found = 'untracked'
             AND NOT EXISTS (SELECT 1 FROM repositories p WHERE p.id = i.repository_id)
             AND NOT EXISTS (SELECT 1
                               FROM tombstones t
                              WHERE t.repository_id = i.repository_id)
           GROUP BY f.name
           ORDER BY f.name",
    )
    .fetch_all()
    .await
}
