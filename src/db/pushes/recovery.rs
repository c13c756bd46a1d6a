//! Takeover and closing of in-doubt pushes whose router has failed.
//!
//! A takeover is a compare-and-set that assigns a higher epoch and a new lease, so the old router
//! can no longer close the push. Closing always increments the version, even on abort: an
//! unreachable replica may have committed, and must not later appear to be ahead of the database.

use super::{PushHandle, advance_version, close, to_ids};
use super::{PushReplica, new_checksum, next_epoch, replicas_in_tx};
use crate::repositories::lock;
use crate::transaction::{Tx, retrying, within};
use crate::{Database, DatabaseError, Result, SqlContext, on, on_writer};
use sqlx::types::Json;
use trued_model::checksum::Checksum;
use trued_model::fleet::Repository;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::{DurationMs, MAX_LEASE_DURATION};

/// An open push that the caller has taken over.
#[derive(Debug, Clone)]
pub struct ClaimedPush {
    /// Handle for closing the push. Its epoch exceeds those of all previous owners.
    pub handle: PushHandle,
    /// The checksum if the push commits.
    pub new: Checksum,
    /// The push's voters.
    pub voters: Vec<FileserverId>,
    /// The repository, at the base version.
    pub repository: Repository,
    /// The repository's replicas.
    pub replicas: Vec<PushReplica>,
}

impl ClaimedPush {
    /// Returns the highest epoch to fence.
    #[must_use]
    pub const fn fence_epoch(&self) -> i64 {
        self.handle.epoch - 1
    }
}

/// The columns of an open push that recovery needs.
#[derive(sqlx::FromRow)]
struct OpenPushRow {
    id: i64,
    base_version: i64,
    new_checksum: Option<Vec<u8>>,
    checksum_key: Option<i64>,
    voters: Json<Vec<FileserverId>>,
}

/// Takes over a repository's open push if its lease has expired by the database clock or is
/// implausibly long. A router can take over its own push immediately by passing its ID and epoch as
/// `own`. Returns `None` if no push qualifies.
///
/// # Errors
/// Fails if the row lacks data needed for recovery, or on a database error.
pub async fn take_over(
    db: &Database,
    repository: RepositoryId,
    owner: &str,
    own: Option<(i64, i64)>,
    lease_ms: DurationMs,
) -> Result<Option<ClaimedPush>> {
    retrying!(try_take_over(db, repository, owner, own, lease_ms).await)
}

async fn try_take_over(
    db: &Database,
    repository: RepositoryId,
    owner: &str,
    own: Option<(i64, i64)>,
    lease_ms: DurationMs,
) -> Result<Option<ClaimedPush>> {
    let context = "taking over a push";
    let mut tx = Tx::begin(db).await?;
    let Some(row) = lock(&mut tx, repository).await?.filter(|row| row.removed_at.is_none()) else {
        return Ok(None);
    };
    let (id, epoch) = own.unwrap_or((-1, -1));
    let open: Option<OpenPushRow> = within!(&mut tx, c => sqlx::query_as(
        "/* pushes::to_take */ SELECT id, base_version, new_checksum, checksum_key, voters \
         FROM pushes WHERE repository_id = $1 AND state = 'open' AND (lease_until < (SELECT now \
         FROM clock) OR lease_until > (SELECT now FROM clock) + $4 OR (id = $2 AND epoch = $3))",
    )
    .bind(repository).bind(id).bind(epoch).bind(MAX_LEASE_DURATION).fetch_optional(c).await)
    .sql_context(context)?;
    let Some(open) = open else { return Ok(None) };
    let epoch = next_epoch(&mut tx, repository, 0).await?;
    within!(&mut tx, c => sqlx::query(
        "/* pushes::take_over */ UPDATE pushes \
         SET epoch = $2, router = $3, lease_until = (SELECT now FROM clock) + $4 WHERE id = $1",
    )
    .bind(open.id).bind(epoch).bind(owner).bind(lease_ms).execute(c).await.map(drop))
    .sql_context(context)?;
    let replicas = replicas_in_tx(&mut tx, repository).await?;
    let new = new_checksum(open.new_checksum.as_deref(), open.checksum_key)?.ok_or_else(|| {
        DatabaseError::InvalidData(format!("push {} has no new checksum", open.id))
    })?;
    tx.commit().await?;
    let handle = PushHandle { repository, id: open.id, epoch, base_version: open.base_version };
    Ok(Some(ClaimedPush { handle, new, voters: open.voters.0, repository: row, replicas }))
}

/// Closes a recovered push and advances to the next version. `checksum` is the new checksum if the
/// push committed, otherwise the old one. Replicas not in `matching` are marked out of sync.
/// Returns `false` if the push was taken over again.
///
/// # Errors
/// Fails on a database error.
pub async fn close_recovered(
    db: &Database,
    push: PushHandle,
    committed: bool,
    checksum: &Checksum,
    matching: &[FileserverId],
    owner: &str,
) -> Result<bool> {
    retrying!(try_close(db, push, committed, checksum, matching, owner).await)
}

async fn try_close(
    db: &Database,
    push: PushHandle,
    committed: bool,
    checksum: &Checksum,
    matching: &[FileserverId],
    owner: &str,
) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let state = if committed { "committed" } else { "aborted" };
    if lock(&mut tx, push.repository).await?.is_none()
        || !close(&mut tx, push, state, Some(owner)).await?
    {
        return Ok(false);
    }
    advance_version(&mut tx, push, checksum, &to_ids(matching), 0).await?;
    tx.commit().await?;
    Ok(true)
}

/// Records why a push cannot be recovered automatically. It stays open for an operator.
///
/// # Errors
/// Fails on a database error.
pub async fn mark_undecided(db: &Database, push: PushHandle, reason: &str) -> Result<bool> {
    let updated = on_writer!(db, p => sqlx::query(
        "/* pushes::mark_undecided */ UPDATE pushes SET undecided = $3 WHERE id = $1 \
         AND epoch = $2 AND state = 'open'",
    )
    .bind(push.id).bind(push.epoch).bind(reason).execute(p).await.map(|result| result.rows_affected()))
    .sql_context("marking a push as unrecoverable")?;
    Ok(updated == 1)
}

/// Returns repositories whose open push has an expired lease, oldest first.
///
/// # Errors
/// Fails on a database error.
pub async fn expired(db: &Database, limit: i64) -> Result<Vec<RepositoryId>> {
    on!(db, p => sqlx::query_scalar(
        "/* pushes::expired */ SELECT u.repository_id FROM pushes u \
         JOIN repositories p ON p.id = u.repository_id WHERE u.state = 'open' \
         AND u.lease_until < (SELECT now FROM clock) AND p.removed_at IS NULL \
         ORDER BY u.lease_until LIMIT $1",
    )
    .bind(limit).fetch_all(p).await)
    .sql_context("listing pushes with expired leases")
}
