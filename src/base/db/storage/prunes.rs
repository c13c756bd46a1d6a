//! Requests to delete a repository's unreachable objects, and the fileservers that have yet to.
//!
//! A request marks every fileserver as pending, because the database does not know every leftover
//! copy. A transfer from a pending fileserver marks its destination again. Attempts on a repository
//! run one at a time, so no copy is left once no fileserver is pending.
//!
//! The repository's record lists the pending fileservers, so that a recovery neither loses a purge
//! nor repeats a finished one.

use sqlx::types::Json;
use trued_model::Timestamp;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::record::RecordedPrune;
use trued_model::step::Step;
use trued_model::wire::push::RefCommand;
use trued_model::write_gate::{Permit, Purge};

use super::backups::{self, BackupKind};
use super::guards::{WriteOutcome, lock_and_check};
use super::{records, scrubs};
use crate::engine::transaction::{Transactional, Tx, retry_conflicts};
use crate::report::rows::PendingPruneState;
use crate::{Database, Result, repository_lock};

pub mod workers;

/// What a purge does with the backup chains that predate it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OlderBackups {
    /// They expire after the usual retention, unless an earlier purge deletes them.
    Keep,
    /// They are deleted once the new chain is verified.
    Delete,
}

/// Records a request and starts a new backup chain. `goals` names the goals whose repair prunes.
pub async fn request(
    db: &dyn Transactional,
    permit: Permit<Purge>,
    older: OlderBackups,
    goals: &[String],
) -> Result<()> {
    retry_conflicts(|| try_request(db, permit.id(), older, goals)).await
}

async fn try_request(
    db: &dyn Transactional,
    id: RepositoryId,
    older: OlderBackups,
    goals: &[String],
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    repository_lock::lock(&mut tx, id).await?;
    backups::request_in_tx(&mut tx, id, BackupKind::Full).await?;
    records::mark_changed(&mut tx, &[id]).await?;
    for sql in [
        r"/* prunes::request */
          INSERT INTO prune_requests (repository_id, requested_at, version, backup_changes)
          SELECT id, (SELECT now FROM clock), version, backup_changes
            FROM repositories
           WHERE id = $1
              ON CONFLICT (repository_id) DO UPDATE
             SET requested_at = excluded.requested_at,
                 version = excluded.version,
                 backup_changes = excluded.backup_changes",
        records::MARK_PRUNES_PENDING,
        records::MARK_WORKER_PRUNES_PENDING,
    ] {
        tx.query(sql).bind(id).execute().await?;
    }
    if older == OlderBackups::Delete {
        let sql = r"/* prunes::delete_backups */
            UPDATE prune_requests
               SET delete_backups_below = backup_changes
             WHERE repository_id = $1";
        tx.query(sql).bind(id).execute().await?;
    }
    scrubs::clear_backoff(&mut tx, id, goals).await?;
    tx.commit().await
}

/// Returns the latest request, if there was one.
pub async fn last(db: &Database, id: RepositoryId) -> Result<Option<RecordedPrune>> {
    let sql = r"/* prunes::last */
        SELECT requested_at, version
          FROM prune_requests
         WHERE repository_id = $1";
    let row: Option<(Timestamp, i64)> = db.read(sql).bind(id).fetch_optional().await?;
    Ok(row.map(|(requested_at, version)| RecordedPrune { requested_at, version }))
}

/// Marks the destination of a transfer as pending if its source is. Without a source, any pending
/// replica counts. Transfers copy whole packs, including their unreachable objects.
pub async fn inherit(
    db: &Database,
    id: RepositoryId,
    source: Option<FileserverId>,
    destination: FileserverId,
) -> Result<()> {
    let transfers = [Transfer { repository: id, source, destination }];
    retry_conflicts(|| try_inherit(db, &transfers)).await
}

async fn try_inherit(db: &Database, transfers: &[Transfer]) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    inherit_all(&mut tx, transfers).await?;
    tx.commit().await
}

/// A transfer of a repository's objects between fileservers.
#[derive(Debug, Clone, Copy, serde::Serialize)]
pub(crate) struct Transfer {
    pub(crate) repository: RepositoryId,
    pub(crate) source: Option<FileserverId>,
    pub(crate) destination: FileserverId,
}

/// Like [`inherit`], for several transfers.
pub(crate) async fn inherit_all(tx: &mut Tx, transfers: &[Transfer]) -> Result<()> {
    if transfers.is_empty() {
        return Ok(());
    }
    let marked: Vec<RepositoryId> = tx.query(INHERIT).bind(Json(transfers)).scalars().await?;
    if !marked.is_empty() {
        records::mark_changed(tx, &marked).await?;
    }
    Ok(())
}

/// `OFFSET` keeps the subquery from becoming a join, which might scan a table.
const INHERIT: &str = r"/* prunes::inherit */
    INSERT INTO pending_prunes (repository_id, fileserver_id)
    SELECT t.repository, t.destination
      FROM {ROWS $1 AS t (repository BIGINT, source BIGINT, destination BIGINT)}
     WHERE EXISTS (SELECT 1
                     FROM pending_prunes n
                     JOIN replicas r
                       ON r.repository_id = n.repository_id
                      AND r.fileserver_id = n.fileserver_id
                    WHERE n.repository_id = t.repository
                      AND n.fileserver_id = COALESCE(t.source, n.fileserver_id)
                   {postgres: OFFSET 0})
        ON CONFLICT DO NOTHING
    RETURNING repository_id";

/// Returns the last 50,000 object IDs that refs had before a push at `version` or later. Undoing
/// those pushes needs their history. Pushes before the latest request cannot be undone.
pub async fn replaced_tips(db: &Database, id: RepositoryId, version: i64) -> Result<Vec<String>> {
    // `+ 0` keeps PostgreSQL from walking the primary key, which covers the whole fleet's pushes.
    let sql = r"/* prunes::replaced_tips */
        SELECT c.value -> 'old' ->> 'oid'
          FROM pushes u
         CROSS JOIN {sqlite: json_each}{postgres: jsonb_array_elements}(u.commands) c
         WHERE u.repository_id = $1
           AND u.base_version >= $2
           AND u.base_version >= COALESCE(
                 (SELECT q.version FROM prune_requests q WHERE q.repository_id = $1), 0)
           AND u.state <> 'aborted'
           AND c.value -> 'old' ->> 'oid' IS NOT NULL
         ORDER BY u.id {postgres: + 0} DESC
         LIMIT 50000";
    db.read(sql).bind(id).bind(version).scalars().await
}

/// Returns the first `limit` updates of existing refs in the push log, oldest first.
pub async fn logged_updates(
    db: &Database,
    id: RepositoryId,
    limit: i64,
) -> Result<Vec<RefCommand>> {
    let sql = r"/* prunes::logged_updates */
        SELECT c.value
          FROM pushes u
         CROSS JOIN {sqlite: json_each}{postgres: jsonb_array_elements}(u.commands) c
         WHERE u.repository_id = $1
           AND u.state <> 'aborted'
           AND c.value -> 'old' ->> 'oid' IS NOT NULL
         ORDER BY u.id {postgres: + 0}
         LIMIT $2";
    let rows: Vec<(Json<RefCommand>,)> = db.read(sql).bind(id).bind(limit).fetch_all().await?;
    Ok(rows.into_iter().map(|(Json(update),)| update).collect())
}

/// Records that a fileserver was pruned for `request` and has no quarantined replica left. It stays
/// pending if there is a newer request.
pub async fn finish(
    db: &Database,
    id: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
    request: RecordedPrune,
) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    if let Err(rejection) = lock_and_check(&mut tx, id, None, epoch).await? {
        return Ok(rejection);
    }

    tx.query(
        r"/* prunes::forget_quarantined */
          DELETE FROM quarantine
           WHERE repository_id = $1 AND fileserver_id = $2",
    )
    .bind(id)
    .bind(fileserver)
    .execute()
    .await?;

    let finished = tx
        .query(
            r"/* prunes::finish */
          DELETE FROM pending_prunes
           WHERE repository_id = $1
             AND fileserver_id = $2
             AND EXISTS (SELECT 1
                           FROM prune_requests
                          WHERE repository_id = $1
                            AND requested_at = $3
                            AND version = $4)",
        )
        .bind(id)
        .bind(fileserver)
        .bind(request.requested_at)
        .bind(request.version)
        .execute()
        .await?;
    if finished > 0 {
        records::mark_changed(&mut tx, &[id]).await?;
    }
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

/// A fileserver that has yet to prune a repository.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct PendingPrune {
    pub fileserver: String,
    pub state: PendingPruneState,
    /// Whether the fileserver is known to store a copy.
    pub has_copy: bool,
    /// The error of its last attempt since the request, if that failed.
    pub error: Option<String>,
}

/// Returns the fileservers that are pending or may store the objects in an abandoned fork, ordered
/// by name.
pub async fn pending(db: &Database, id: RepositoryId) -> Result<Vec<PendingPrune>> {
    let mut pending = marked(db, id).await?;
    for holder in with_abandoned_fork(db, id).await? {
        match pending.iter_mut().find(|other| other.fileserver == holder.fileserver) {
            Some(other) => other.has_copy = true,
            None => pending.push(holder),
        }
    }
    pending.sort_by(|a, b| a.fileserver.cmp(&b.fileserver));
    Ok(pending)
}

/// Returns up to 1,000 forks that are neither finished nor abandoned, and whose refs predate the
/// latest request. Call it before [`pending`], which takes over when one is abandoned.
pub async fn unfinished_forks(db: &Database, id: RepositoryId) -> Result<Vec<RepositoryId>> {
    db.read(
        r"/* prunes::unfinished_forks */
          SELECT m.id
            FROM imports m
            JOIN prune_requests q ON q.repository_id = m.fork_source_id
           WHERE q.repository_id = $1 AND m.fork_source_version < q.version
           ORDER BY m.id
           LIMIT 1000",
    )
    .bind(id)
    .scalars()
    .await
}

async fn with_abandoned_fork(db: &Database, id: RepositoryId) -> Result<Vec<PendingPrune>> {
    db.read(
        r"/* prunes::with_abandoned_fork */
          SELECT f.name AS fileserver,
                 CASE
                   WHEN f.health = 'offline' OR f.empty_since IS NOT NULL THEN 'unavailable'
                   ELSE 'queued'
                 END AS state,
                 TRUE AS has_copy,
                 CAST(NULL AS TEXT) AS error
            FROM fileservers f
           WHERE f.intent <> 'retire'
             AND f.id IN (SELECT i.fileserver_id
                            FROM inventory_drift i
                            JOIN tombstones t ON t.repository_id = i.repository_id
                            JOIN prune_requests q ON q.repository_id = t.fork_source_id
                           WHERE i.found = 'untracked'
                             AND q.repository_id = $1
                             AND t.fork_source_version < q.version)",
    )
    .bind(id)
    .fetch_all()
    .await
}

async fn marked(db: &Database, id: RepositoryId) -> Result<Vec<PendingPrune>> {
    db.read(
        r"/* prunes::pending */
          SELECT f.name AS fileserver,
                 CASE
                   WHEN f.health = 'offline' OR f.empty_since IS NOT NULL THEN 'unavailable'
                   WHEN NOT EXISTS (SELECT 1 FROM healthy_replicas h WHERE h.repository_id = $1)
                   THEN 'no healthy replica'
                   WHEN NOT r.in_sync OR r.state IN ('creating', 'removing')
                   THEN 'waiting for repair'
                   WHEN i.found = 'untracked'
                        AND (SELECT p.healthy_count < p.replication_factor
                               FROM repository_redundancy p
                              WHERE p.repository_id = $1)
                   THEN 'too few replicas'
                   ELSE 'queued'
                 END AS state,
                 r.state IS NOT NULL
                 OR i.found IS NOT NULL
                 OR EXISTS (SELECT 1
                              FROM quarantine q
                             WHERE q.repository_id = $1 AND q.fileserver_id = f.id) AS has_copy,
                 (SELECT CASE WHEN a.outcome = 'failed' THEN a.message END
                    FROM attempt_history a
                   WHERE a.repository_id = $1
                     AND a.finished_at >= (SELECT s.requested_at
                                             FROM prune_requests s
                                            WHERE s.repository_id = $1)
                     AND a.destination_id + 0 = f.id
                     AND a.step || '' = $2
                   ORDER BY a.finished_at DESC
                   LIMIT 1) AS error
            FROM pending_prunes n
            JOIN fileservers f ON f.id = n.fileserver_id
            LEFT JOIN replicas r ON r.repository_id = $1 AND r.fileserver_id = f.id
            LEFT JOIN inventory_drift i ON i.repository_id = $1 AND i.fileserver_id = f.id
           WHERE n.repository_id = $1
           ORDER BY f.name",
    )
    .bind(id)
    .bind(Step::PurgeUnreachable.as_str())
    .fetch_all()
    .await
}

/// Returns the error of the last attempt of `step` that started at `since` or later, if it failed.
pub async fn last_error(
    db: &Database,
    id: RepositoryId,
    step: Step,
    since: Timestamp,
) -> Result<Option<String>> {
    let sql = r"/* prunes::last_error */
        SELECT CASE WHEN outcome = 'failed' THEN message END
          FROM attempt_history
         WHERE repository_id = $1
           AND finished_at >= $2
           AND started_at + 0 >= $2
           AND step || '' = $3
         ORDER BY finished_at DESC
         LIMIT 1";
    let last: Option<Option<String>> =
        db.read(sql).bind(id).bind(since).bind(step.as_str()).optional_scalar().await?;
    Ok(last.flatten())
}

/// Makes the findings of `goals` due at once, although the attempts of an earlier purge failed.
pub async fn retry(db: &Database, id: RepositoryId, goals: &[String]) -> Result<()> {
    retry_conflicts(|| async {
        let mut tx = Tx::begin(db).await?;
        scrubs::clear_backoff(&mut tx, id, goals).await?;
        tx.commit().await
    })
    .await
}

/// What the latest request means for the backup store. Both are false if backups are disabled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct BackupProgress {
    /// Whether the earlier chains are deleted once the new one is verified.
    pub deletes_chains: bool,
    /// Whether the new chain has yet to be written. That backup also finds the chains in the store
    /// that the database lacks.
    pub awaits_chain: bool,
}

/// Call it before [`earlier_chains`], which is complete once no chain is awaited.
pub async fn backup_progress(db: &Database, id: RepositoryId) -> Result<BackupProgress> {
    let sql = r"/* prunes::backup_progress */
        SELECT q.delete_backups_below = q.backup_changes AS deletes_chains,
               NOT EXISTS (SELECT 1
                             FROM backup_chains c
                            WHERE c.repository_id = $1
                              AND c.base_changes >= q.backup_changes) AS awaits_chain
          FROM prune_requests q
         WHERE q.repository_id = $1
           AND EXISTS (SELECT 1 FROM fleet_settings WHERE id = 1 AND backup_store IS NOT NULL)";
    Ok(db.read(sql).bind(id).fetch_optional().await?.unwrap_or_default())
}

/// Selects the backup chains that may contain a repository's unreachable objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Before {
    LastRequest,
    /// A request that has not been made yet, which every chain precedes.
    NextRequest,
}

/// Returns the start times of the backup chains that began before a request, oldest first.
pub async fn earlier_chains(
    db: &Database,
    id: RepositoryId,
    before: Before,
) -> Result<Vec<Timestamp>> {
    // `+ 0` keeps the query planner from walking the primary key, which covers the whole fleet.
    db.read(
        r"/* prunes::earlier_chains */
          SELECT chain
            FROM backup_chains
           WHERE repository_id = $1
             AND ($2
                  OR base_changes < (
                       SELECT r.backup_changes
                         FROM prune_requests r
                        WHERE r.repository_id = $1))
           ORDER BY id + 0",
    )
    .bind(id)
    .bind(before == Before::NextRequest)
    .scalars()
    .await
}
