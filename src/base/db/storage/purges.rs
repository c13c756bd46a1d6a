//! Authorizes and records permanent deletion of replicas, under the repository row lock.
//!
//! A quarantined replica may be purged if its repository no longer exists or has a healthy replica
//! that an agent just confirmed. A replica at its normal path may be purged if its repository was
//! removed. An untracked replica may be purged if its ID has a tombstone or enough healthy
//! replicas, and its metadata names the same repository; a restored database may have reused the
//! ID.
//!
//! Purging the last replica of a removed repository replaces the repository row with a permanent
//! tombstone.

use trued_model::fleet::Repository;
use trued_model::id::{FileserverId, RepositoryId};

use super::guards::WriteOutcome;
use super::removals::{clear_inventory_flags, count_healthy, delete_replicas};
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::repository_lock::lock;
use crate::{Database, Result};

/// The target of a purge attempt.
#[derive(Debug, Clone, Copy)]
pub struct PendingPurge<'a> {
    pub repository: RepositoryId,
    pub fileserver: FileserverId,
    /// The attempt's epoch.
    pub epoch: i64,
    /// The quarantine path, or `None` for the replica at its normal path.
    pub path: Option<&'a str>,
    /// The repository name in an untracked replica's metadata, if readable.
    pub name: Option<&'a str>,
}

/// Whether a purge may proceed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PurgeDecision {
    /// Allowed. Contains the highest version in the database, or `None` if the repository is
    /// permanently deleted.
    Allowed(Option<i64>),
    /// There is nothing to purge.
    NotFound,
    /// Denied, with the reason.
    Denied(String),
    /// Denied until an operator decides, with the reason.
    NeedsOperator(String),
    /// A newer attempt has superseded this epoch.
    StaleEpoch,
}

/// Checks whether a purge may proceed. A replica of a removed repository is marked as possibly
/// deleted and can no longer be used for an undelete. `confirmed` lists the fileservers whose
/// agents just reported the authoritative checksum at the normal path.
pub async fn begin(
    db: &Database,
    purge: PendingPurge<'_>,
    confirmed: &[FileserverId],
) -> Result<PurgeDecision> {
    // A replica at the normal path can justify purging a quarantined one on the same fileserver,
    // but not itself.
    let is_quarantined = purge.path.is_some();
    let eligible = confirmed.iter().filter(|&&id| is_quarantined || id != purge.fileserver);
    let confirmed = Ids(eligible.map(|id| id.0).collect());
    retry_conflicts(|| try_begin(db, purge, &confirmed)).await
}

async fn try_begin(
    db: &Database,
    purge: PendingPurge<'_>,
    confirmed: &Ids,
) -> Result<PurgeDecision> {
    let mut tx = Tx::begin(db).await?;
    let row = lock(&mut tx, purge.repository).await?;
    let Some(epoch) = repair_epoch(&mut tx, purge.repository, row.as_ref()).await? else {
        return Ok(PurgeDecision::Denied(
            "no repository or tombstone has this ID; an operator must decide".into(),
        ));
    };
    if epoch != purge.epoch {
        return Ok(PurgeDecision::StaleEpoch);
    }

    let decision = match (purge.path, &row) {
        (Some(path), row) => {
            check_quarantined(&mut tx, purge, path, row.as_ref(), confirmed).await?
        }
        (None, Some(row)) if row.removed_at.is_some() => check_removed(&mut tx, purge, row).await?,
        (None, row) => check_untracked(&mut tx, purge, row.as_ref(), confirmed).await?,
    };
    tx.commit().await?;
    Ok(decision)
}

/// Returns the repair epoch of the locked repository `row`. Without a row, locks the tombstone and
/// returns its epoch.
async fn repair_epoch(
    tx: &mut Tx,
    id: RepositoryId,
    row: Option<&Repository>,
) -> Result<Option<i64>> {
    if let Some(row) = row {
        return Ok(Some(row.repair_epoch));
    }

    let sql = r"/* purges::tombstone */
        SELECT repair_epoch
          FROM tombstones
         WHERE repository_id = $1
          {FOR UPDATE}";
    tx.query(sql).bind(id).optional_scalar().await
}

/// Decides whether the quarantined replica at `path` may be purged.
async fn check_quarantined(
    tx: &mut Tx,
    purge: PendingPurge<'_>,
    path: &str,
    row: Option<&Repository>,
    confirmed: &Ids,
) -> Result<PurgeDecision> {
    let known: i64 = tx
        .query(
            r"/* purges::quarantined */
              SELECT count(*)
                FROM quarantine
               WHERE repository_id = $1
                 AND fileserver_id = $2
                 AND path = $3",
        )
        .bind(purge.repository)
        .bind(purge.fileserver)
        .bind(path)
        .scalar()
        .await?;
    if known == 0 {
        return Ok(PurgeDecision::NotFound);
    }
    let Some(row) = row.filter(|row| row.removed_at.is_none()) else {
        return Ok(PurgeDecision::Allowed(None));
    };

    let sql = r"/* purges::count_healthy */
        SELECT count(*)
          FROM replicas r
          JOIN fileservers f ON f.id = r.fileserver_id
         WHERE r.repository_id = $1
           AND r.fileserver_id {IN $2}
           AND r.state IN ('live', 'leaving')
           AND r.in_sync
           AND f.health <> 'offline'
           AND f.empty_since IS NULL";
    let healthy: i64 = tx.query(sql).bind(purge.repository).bind(confirmed).scalar().await?;
    if healthy == 0 {
        return Ok(PurgeDecision::Denied("its repository has no healthy replica left".into()));
    }
    Ok(PurgeDecision::Allowed(Some(row.version)))
}

/// Decides whether a replica of a removed repository may be purged. If so, marks it as unusable for
/// an undelete.
async fn check_removed(
    tx: &mut Tx,
    purge: PendingPurge<'_>,
    row: &Repository,
) -> Result<PurgeDecision> {
    let marked = tx
        .query(
            r"/* purges::invalidate_replica */
              UPDATE replicas
                 SET in_sync = FALSE,
                     checksum = NULL,
                     checksum_key = NULL,
                     out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock))
               WHERE repository_id = $1
                 AND fileserver_id = $2
                 AND state = 'removing'",
        )
        .bind(purge.repository)
        .bind(purge.fileserver)
        .execute()
        .await?;
    if marked == 1 {
        return Ok(PurgeDecision::Allowed(Some(row.version)));
    }
    Ok(PurgeDecision::Denied("its repository was removed but can still be restored".into()))
}

/// Decides whether a replica that has no row in the database may be purged.
async fn check_untracked(
    tx: &mut Tx,
    purge: PendingPurge<'_>,
    row: Option<&Repository>,
    confirmed: &Ids,
) -> Result<PurgeDecision> {
    let (untracked, tracked): (i64, i64) = tx
        .query(
            r"/* purges::untracked */
              SELECT (SELECT count(*)
                        FROM inventory_drift
                       WHERE repository_id = $1
                         AND fileserver_id = $2
                         AND found = 'untracked'),
                     (SELECT count(*)
                        FROM replicas
                       WHERE repository_id = $1 AND fileserver_id = $2)",
        )
        .bind(purge.repository)
        .bind(purge.fileserver)
        .fetch_one()
        .await?;
    if untracked == 0 || tracked > 0 {
        return Ok(PurgeDecision::NotFound);
    }

    if let Some(disk_name) = purge.name {
        let recorded_name = match row {
            Some(row) => Some(row.name.clone()),
            None => tombstone_name(tx, purge.repository).await?,
        };
        if let Some(recorded_name) = recorded_name
            && recorded_name != disk_name
        {
            return Ok(PurgeDecision::NeedsOperator(format!(
                "its metadata names {disk_name}, but its ID belongs to {recorded_name}; an \
                 operator must decide"
            )));
        }
    }

    let Some(row) = row else {
        // An operator may have abandoned a fork that a restored database had lost. If it has
        // received a push, the agent refuses the purge.
        let is_fork = is_abandoned_fork(tx, purge.repository).await?;
        return Ok(PurgeDecision::Allowed(is_fork.then_some(1)));
    };
    let others = count_healthy(tx, purge.repository, confirmed).await?;
    if others < i64::from(row.replication_factor) {
        return Ok(PurgeDecision::Denied(format!(
            "it may still be needed: {others} of {} required replicas are confirmed healthy",
            row.replication_factor
        )));
    }
    Ok(PurgeDecision::Allowed(Some(row.version)))
}

async fn is_abandoned_fork(tx: &mut Tx, id: RepositoryId) -> Result<bool> {
    tx.query(
        r"/* purges::is_abandoned_fork */
          SELECT EXISTS (SELECT 1
                           FROM tombstones
                          WHERE repository_id = $1 AND fork_source_id IS NOT NULL)",
    )
    .bind(id)
    .scalar()
    .await
}

async fn tombstone_name(tx: &mut Tx, id: RepositoryId) -> Result<Option<String>> {
    tx.query(
        r"/* purges::tombstone_name */
          SELECT name
            FROM tombstones
           WHERE repository_id = $1",
    )
    .bind(id)
    .optional_scalar()
    .await
}

/// Records a completed purge. Replaces a removed repository with a tombstone once its last replica
/// is purged.
pub async fn finish(db: &Database, purge: PendingPurge<'_>) -> Result<WriteOutcome> {
    retry_conflicts(|| try_finish(db, purge)).await
}

async fn try_finish(db: &Database, purge: PendingPurge<'_>) -> Result<WriteOutcome> {
    let PendingPurge { repository, fileserver, epoch, path, .. } = purge;
    let mut tx = Tx::begin(db).await?;
    let row = lock(&mut tx, repository).await?;
    if repair_epoch(&mut tx, repository, row.as_ref()).await? != Some(epoch) {
        return Ok(WriteOutcome::StaleEpoch);
    }
    if let Some(path) = path {
        tx.query(
            r"/* purges::forget_quarantined */
              DELETE FROM quarantine
               WHERE repository_id = $1
                 AND fileserver_id = $2
                 AND path = $3",
        )
        .bind(repository)
        .bind(fileserver)
        .bind(path)
        .execute()
        .await?;
    } else {
        if row.is_some_and(|row| row.removed_at.is_some()) {
            delete_replicas(&mut tx, &[(repository, fileserver)]).await?;
            tombstone_if_empty(&mut tx, repository).await?;
        }
        clear_inventory_flags(&mut tx, &[(repository, fileserver)]).await?;
    }
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

pub(crate) const DELETE_ADOPTION: &str = r"/* purges::delete_adoption */
    DELETE FROM adoptions
     WHERE repository_id = $1";

pub(crate) const DELETE_REPLICAS_AHEAD: &str = r"/* purges::delete_replicas_ahead */
    DELETE FROM replicas_ahead
     WHERE repository_id = $1";

/// Replaces a removed repository that has no replicas with a tombstone. The tombstone keeps the
/// removal time, from which the retention of quarantined replicas is measured.
pub(crate) async fn tombstone_if_empty(tx: &mut Tx, id: RepositoryId) -> Result<()> {
    let remaining: i64 = tx
        .query(
            r"/* purges::count_replicas */
              SELECT count(*)
                FROM replicas
               WHERE repository_id = $1",
        )
        .bind(id)
        .scalar()
        .await?;
    if remaining > 0 {
        return Ok(());
    }

    for sql in [
        r"/* purges::tombstone_if_empty */
          INSERT INTO tombstones (repository_id, name, removed_at, repair_epoch, backup_due_since)
          SELECT id, COALESCE(removed_name, name), removed_at, repair_epoch, backup_due_since
            FROM repositories
           WHERE id = $1 AND removed_at IS NOT NULL
              ON CONFLICT DO NOTHING",
        r"/* purges::delete_pushes */
          DELETE FROM pushes
           WHERE repository_id = $1",
        DELETE_ADOPTION,
        DELETE_REPLICAS_AHEAD,
        r"/* purges::delete_repository */
          DELETE FROM repositories
           WHERE id = $1 AND removed_at IS NOT NULL",
    ] {
        tx.query(sql).bind(id).execute().await?;
    }
    Ok(())
}
