//! Commit and abort of a push by its own router. Each is one transaction, conditional on the push's
//! epoch.

use crate::repositories::lock;
use crate::transaction::{Tx, retrying, within};
use crate::values::Ids;
use crate::{Database, SqlContext, Result};
use trued_model::checksum::Checksum;
use trued_model::id::{FileserverId, RepositoryId};

/// Identifies an open push and the epoch under which the caller owns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PushHandle {
    /// Repository ID.
    pub repository: RepositoryId,
    /// Push ID.
    pub id: i64,
    /// The caller's epoch.
    pub epoch: i64,
    /// The repository version before the push.
    pub base_version: i64,
}

/// Commits the push as the next version with checksum `new`. `matching` lists the voters and
/// followers that have this checksum; all other replicas are marked out of sync.
///
/// `bytes` is the size of the largest matching replica, or 0 if not measured. It becomes the
/// repository's size, and replica sizes are kept within 1/32 of it. Returns `false` without writing
/// if the push was taken over.
///
/// # Errors
/// Fails on a database error.
pub async fn commit(
    db: &Database,
    push: PushHandle,
    new: &Checksum,
    matching: &[FileserverId],
    bytes: i64,
) -> Result<bool> {
    let matching = to_ids(matching);
    retrying!(try_commit(db, push, new, &matching, bytes).await)
}

async fn try_commit(db: &Database, push: PushHandle, new: &Checksum, matching: &Ids, bytes: i64) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    if lock(&mut tx, push.repository).await?.is_none() || !close(&mut tx, push, "committed", None).await? {
        return Ok(false);
    }
    advance_version(&mut tx, push, new, matching, bytes).await?;
    tx.commit().await?;
    Ok(true)
}

/// Aborts a push that no replica was told to commit, leaving the version unchanged. `diverged`
/// lists the replicas whose votes contradicted the database. Returns `false` without writing if the
/// push was taken over.
///
/// # Errors
/// Fails on a database error.
pub async fn abort(db: &Database, push: PushHandle, diverged: &[FileserverId]) -> Result<bool> {
    let diverged = to_ids(diverged);
    retrying!(try_abort(db, push, &diverged).await)
}

async fn try_abort(db: &Database, push: PushHandle, diverged: &Ids) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    if lock(&mut tx, push.repository).await?.is_none() || !close(&mut tx, push, "aborted", None).await? {
        return Ok(false);
    }
    let sql = tx.engine().sql(
        "/* pushes::stray, sqlite */ UPDATE replicas SET in_sync = FALSE, \
           out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock)) \
          WHERE repository_id = $1 AND state <> 'creating' AND in_sync \
            AND fileserver_id IN (SELECT value FROM json_each($2))",
        "/* pushes::stray, postgres */ UPDATE replicas SET in_sync = FALSE, \
           out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock)) \
          WHERE repository_id = $1 AND state <> 'creating' AND in_sync AND fileserver_id = ANY($2)",
    );
    within!(&mut tx, c => sqlx::query(sql).bind(push.repository).bind(diverged).execute(c).await.map(drop))
        .sql_context("marking diverged replicas")?;
    tx.commit().await?;
    Ok(true)
}

pub(super) fn to_ids(fileservers: &[FileserverId]) -> Ids {
    Ids(fileservers.iter().map(|id| id.0).collect())
}

/// Closes the push if it is open under this epoch. The repository row must be locked.
pub(super) async fn close(tx: &mut Tx, push: PushHandle, state: &str, recovered_by: Option<&str>) -> Result<bool> {
    let closed = within!(tx, c => sqlx::query(
        "/* pushes::close */ UPDATE pushes SET state = $4, closed_at = (SELECT now FROM clock), settled_by = $5, \
                undecided = NULL \
          WHERE id = $1 AND repository_id = $2 AND epoch = $3 AND state = 'open'",
    )
    .bind(push.id).bind(push.repository).bind(push.epoch).bind(state).bind(recovered_by)
    .execute(c).await.map(|result| result.rows_affected()))
    .sql_context("closing a push")?;
    Ok(closed == 1)
}

/// Advances the repository to the next version with `checksum`. In-sync replicas in `matching`
/// advance with it; all others are marked out of sync.
pub(super) async fn advance_version(
    tx: &mut Tx,
    push: PushHandle,
    checksum: &Checksum,
    matching: &Ids,
    bytes: i64,
) -> Result<()> {
    let context = "recording a push's outcome";
    within!(&mut *tx, c => sqlx::query(
        "/* pushes::advance_version */ UPDATE repositories SET version = $2, checksum = $3, checksum_key = $4, \
           bytes = CASE WHEN $5 > 0 THEN $5 ELSE bytes END WHERE id = $1",
    )
    .bind(push.repository).bind(push.base_version + 1).bind(checksum.sum.to_vec()).bind(checksum.key).bind(bytes)
    .execute(c).await.map(drop))
    .sql_context(context)?;
    let sql = tx.engine().sql(
        "/* pushes::left_behind, sqlite */ UPDATE replicas SET in_sync = FALSE, \
           out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock)) \
          WHERE repository_id = $1 AND state <> 'creating' AND in_sync \
            AND (damage IS NOT NULL OR fileserver_id NOT IN (SELECT value FROM json_each($2)))",
        "/* pushes::left_behind, postgres */ UPDATE replicas SET in_sync = FALSE, \
           out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock)) \
          WHERE repository_id = $1 AND state <> 'creating' AND in_sync \
            AND (damage IS NOT NULL OR fileserver_id <> ALL($2))",
    );
    within!(&mut *tx, c => sqlx::query(sql).bind(push.repository).bind(matching).execute(c).await.map(drop))
        .sql_context(context)?;
    // All replicas still in sync match. Pack count and size are indexed, so changing either
    // rewrites the row's entry in every index. To limit this, packs are added 21 at a time (more
    // than 20 trigger a repack), and the size is written with them or when it is off by more than
    // 1/32.
    within!(tx, c => sqlx::query(
        "/* pushes::in_step */ UPDATE replicas SET version = $2, checksum = $3, checksum_key = $4, \
           packs = packs + CASE WHEN CAST($2 AS BIGINT) % 21 = 0 THEN 21 ELSE 0 END, \
           bytes = CASE WHEN $5 > 0 AND (CAST($2 AS BIGINT) % 21 = 0 OR abs(bytes - $5) > bytes / 32) THEN $5 ELSE bytes END \
          WHERE repository_id = $1 AND state <> 'creating' AND in_sync",
    )
    .bind(push.repository).bind(push.base_version + 1).bind(checksum.sum.to_vec()).bind(checksum.key).bind(bytes)
    .execute(c).await.map(drop))
    .sql_context(context)
}
