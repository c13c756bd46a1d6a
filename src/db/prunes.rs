//! Requests to delete a repository's unreachable objects, and the fileservers that have yet to.
//!
//! A request marks every fileserver as pending, because the database does not know every leftover
//! copy. A transfer from a pending fileserver marks its destination again. Attempts on a repository
//! run one at a time, so no copy is left once no fileserver is pending.

use super::replicas::{WriteOutcome, lock_and_check};
use super::transaction::{Tx, retrying, within};
use super::{Database, Result, SqlContext, backups, on, on_writer, repositories, scrubs};
use trued_model::Timestamp;
use trued_model::id::{FileserverId, RepositoryId};

/// The latest request of a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastPrune {
    /// Time of the request.
    pub requested_at: Timestamp,
    /// Repository version at that time. Objects that only a push with a lower `base_version` made
    /// unreachable are deleted, or are about to be.
    pub version: i64,
}

/// Records a request and starts a new backup chain. `goals` names the goals whose repair prunes.
///
/// # Errors
/// Fails on a database error.
pub async fn request(db: &Database, id: RepositoryId, goals: &[String]) -> Result<()> {
    retrying!(try_request(db, id, goals).await)
}

async fn try_request(db: &Database, id: RepositoryId, goals: &[String]) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    repositories::lock(&mut tx, id).await?;
    backups::request_in_tx(&mut tx, id, true).await?;
    for sql in [
        "/* prunes::request */ INSERT INTO prune_requests (repository_id, requested_at, version, \
         backup_changes) SELECT id, (SELECT now FROM clock), version, backup_changes \
         FROM repositories WHERE id = $1 ON CONFLICT (repository_id) DO UPDATE \
         SET requested_at = excluded.requested_at, version = excluded.version, \
         backup_changes = excluded.backup_changes",
        "/* prunes::mark_all */ INSERT INTO pending_prunes (repository_id, fileserver_id) \
         SELECT $1, id FROM fileservers WHERE intent <> 'retire' ON CONFLICT DO NOTHING",
    ] {
        within!(&mut tx, c => sqlx::query(sql).bind(id).execute(c).await.map(drop))
            .sql_context("requesting a purge of unreachable objects")?;
    }
    scrubs::clear_backoff(&mut tx, id, goals).await?;
    tx.commit().await
}

/// Returns the latest request, if there was one.
///
/// # Errors
/// Fails on a database error.
pub async fn last(db: &Database, id: RepositoryId) -> Result<Option<LastPrune>> {
    let row: Option<(Timestamp, i64)> = on!(db, p => sqlx::query_as(
        "/* prunes::last */ SELECT requested_at, version FROM prune_requests \
         WHERE repository_id = $1",
    )
    .bind(id).fetch_optional(p).await)
    .sql_context("reading the last purge of unreachable objects")?;
    Ok(row.map(|(requested_at, version)| LastPrune { requested_at, version }))
}

/// Marks the destination of a transfer as pending if its source is. Without a source, any pending
/// replica counts. Transfers copy whole packs, including their unreachable objects.
///
/// # Errors
/// Fails on a database error.
pub async fn inherit(
    db: &Database,
    id: RepositoryId,
    source: Option<FileserverId>,
    destination: FileserverId,
) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* prunes::inherit */ INSERT INTO pending_prunes (repository_id, fileserver_id) \
         SELECT $1, $3 WHERE EXISTS (SELECT 1 FROM pending_prunes n JOIN replicas r \
         ON r.repository_id = n.repository_id AND r.fileserver_id = n.fileserver_id \
         WHERE n.repository_id = $1 AND n.fileserver_id = COALESCE($2, n.fileserver_id)) \
         ON CONFLICT DO NOTHING",
    )
    .bind(id).bind(source).bind(destination).execute(p).await.map(drop))
    .sql_context("marking a transfer's destination for a purge")
}

/// Returns the last 50,000 object IDs that refs had before a push at `version` or later. Undoing
/// those pushes needs their history.
///
/// # Errors
/// Fails on a database error.
pub async fn replaced_tips(db: &Database, id: RepositoryId, version: i64) -> Result<Vec<String>> {
    let sql = db.engine().sql(
        "/* prunes::replaced_tips, sqlite */ SELECT c.value ->> '$.old.oid' \
         FROM pushes u CROSS JOIN json_each(u.commands) c WHERE u.repository_id = $1 \
         AND u.base_version >= $2 AND u.state <> 'aborted' \
         AND c.value ->> '$.old.oid' IS NOT NULL ORDER BY u.id DESC LIMIT 50000",
        "/* prunes::replaced_tips, postgres */ SELECT c.value -> 'old' ->> 'oid' \
         FROM pushes u CROSS JOIN jsonb_array_elements(u.commands) c WHERE u.repository_id = $1 \
         AND u.base_version >= $2 AND u.state <> 'aborted' \
         AND c.value -> 'old' ->> 'oid' IS NOT NULL ORDER BY u.id + 0 DESC LIMIT 50000",
    );
    on!(db, p => sqlx::query_scalar(sql).bind(id).bind(version).fetch_all(p).await)
        .sql_context("reading the refs that later pushes replaced")
}

/// Records that a fileserver was pruned for `request` and has no quarantined replica left. It stays
/// pending if there is a newer request.
///
/// # Errors
/// Fails on a database error.
pub async fn finish(
    db: &Database,
    id: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
    request: LastPrune,
) -> Result<WriteOutcome> {
    let context = "recording a purge of unreachable objects";
    let mut tx = Tx::begin(db).await?;
    if let Err(rejection) = lock_and_check(&mut tx, id, None, epoch).await? {
        return Ok(rejection);
    }
    within!(&mut tx, c => sqlx::query(
        "/* prunes::forget_quarantined */ DELETE FROM quarantine WHERE repository_id = $1 \
         AND fileserver_id = $2",
    )
    .bind(id).bind(fileserver).execute(c).await.map(drop))
    .sql_context(context)?;
    within!(&mut tx, c => sqlx::query(
        "/* prunes::finish */ DELETE FROM pending_prunes WHERE repository_id = $1 \
         AND fileserver_id = $2 AND EXISTS (SELECT 1 FROM prune_requests \
         WHERE repository_id = $1 AND requested_at = $3 AND version = $4)",
    )
    .bind(id).bind(fileserver).bind(request.requested_at).bind(request.version)
    .execute(c).await.map(drop))
    .sql_context(context)?;
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

/// Returns the pending fileservers by name, each with its state and whether it is known to store a
/// copy. The state is `unavailable`, `no healthy replica`, `waiting for repair`, `queued` or, for
/// an orphan, `too few replicas`.
///
/// # Errors
/// Fails on a database error.
pub async fn pending(db: &Database, id: RepositoryId) -> Result<Vec<(String, String, bool)>> {
    on!(db, p => sqlx::query_as(
        "/* prunes::pending */ SELECT f.name, \
         CASE WHEN f.health = 'offline' OR f.empty_since IS NOT NULL THEN 'unavailable' \
         WHEN NOT EXISTS (SELECT 1 FROM healthy_replicas h WHERE h.repository_id = $1) \
         THEN 'no healthy replica' WHEN NOT r.in_sync OR r.state IN ('creating', 'removing') \
         THEN 'waiting for repair' WHEN i.found = 'untracked' AND (SELECT p.healthy_count < \
         p.replication_factor FROM repository_redundancy p WHERE p.repository_id = $1) \
         THEN 'too few replicas' ELSE 'queued' END, r.state IS NOT NULL OR i.found IS NOT NULL \
         OR EXISTS (SELECT 1 FROM quarantine q WHERE q.repository_id = $1 \
         AND q.fileserver_id = f.id) \
         FROM pending_prunes n JOIN fileservers f ON f.id = n.fileserver_id \
         LEFT JOIN replicas r ON r.repository_id = $1 AND r.fileserver_id = f.id \
         LEFT JOIN inventory_drift i ON i.repository_id = $1 AND i.fileserver_id = f.id \
         WHERE n.repository_id = $1 ORDER BY f.name",
    )
    .bind(id).fetch_all(p).await)
    .sql_context("reading the progress of a purge")
}

/// Returns the start times of the backup chains that began before the latest request, or with `all`
/// of every chain, oldest first.
///
/// # Errors
/// Fails on a database error.
pub async fn earlier_chains(db: &Database, id: RepositoryId, all: bool) -> Result<Vec<Timestamp>> {
    on!(db, p => sqlx::query_scalar(
        "/* prunes::earlier_chains */ SELECT chain FROM backup_chains WHERE repository_id = $1 \
         AND ($2 OR base_changes < (SELECT r.backup_changes FROM prune_requests r \
         WHERE r.repository_id = $1)) ORDER BY id + 0",
    )
    .bind(id).bind(all).fetch_all(p).await)
    .sql_context("reading the backup chains before a purge")
}
