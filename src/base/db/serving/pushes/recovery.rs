//! Takeover and closing of in-doubt pushes whose router has failed.
//!
//! A takeover is a compare-and-set that assigns a higher epoch and a new lease, so the old router
//! can no longer close the push. Closing always increments the version, even on abort: an
//! unreachable replica may have committed, and must not later appear to be ahead of the database.

use std::time::Duration;

use sqlx::types::Json;
use trued_model::checksum::Checksum;
use trued_model::fleet::Repository;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::sql::EngineRow;
use trued_model::{ByteSize, MAX_LEASE_DURATION, Millis};

use super::{
    ClosedState, PushHandle, PushReplica, advance_version, close, locked_state, next_epoch,
};
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::repository_lock::lock_live;
use crate::{Database, DatabaseError, Result};

/// An open push that the caller has taken over.
#[derive(Debug, Clone)]
pub struct ClaimedPush {
    /// Handle for closing the push. Its epoch exceeds those of all previous owners.
    pub handle: PushHandle,
    /// The checksum if the push commits.
    pub new: Checksum,
    pub voters: Vec<FileserverId>,
    /// The repository, at the base version.
    pub repository: Repository,
    pub replicas: Vec<PushReplica>,
}

impl ClaimedPush {
    /// Returns the highest epoch to fence.
    pub const fn fence_epoch(&self) -> i64 {
        self.handle.epoch - 1
    }
}

/// The columns of an open push that recovery needs.
struct OpenPushRow {
    id: i64,
    base_version: i64,
    new_checksum: Option<Checksum>,
    voters: Json<Vec<FileserverId>>,
}

impl<R: EngineRow> sqlx::FromRow<'_, R> for OpenPushRow {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.read("id")?,
            base_version: row.read("base_version")?,
            new_checksum: row.read_checksum("new_checksum")?,
            voters: row.read("voters")?,
        })
    }
}

/// An open push that the caller owns under `epoch`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnPush {
    pub id: i64,
    pub epoch: i64,
}

/// Takes over a repository's open push if its lease has expired by the database clock or is
/// implausibly long. A router can take over its own push immediately by passing it as `own`.
/// Returns `None` if no push qualifies.
///
/// # Errors
/// Fails if the row lacks data needed for recovery.
pub async fn take_over(
    db: &Database,
    repository: RepositoryId,
    owner: &str,
    own: Option<OwnPush>,
    lease: Duration,
) -> Result<Option<ClaimedPush>> {
    retry_conflicts(|| try_take_over(db, repository, owner, own, lease)).await
}

async fn try_take_over(
    db: &Database,
    repository: RepositoryId,
    owner: &str,
    own: Option<OwnPush>,
    lease: Duration,
) -> Result<Option<ClaimedPush>> {
    let mut tx = Tx::begin(db).await?;
    let Some(row) = lock_live(&mut tx, repository).await? else {
        return Ok(None);
    };

    // No push has a negative ID.
    let own = own.unwrap_or(OwnPush { id: -1, epoch: -1 });
    let open: Option<OpenPushRow> = tx
        .query(
            r"/* pushes::find_recoverable */
              SELECT id, base_version, new_checksum, checksum_key, voters
                FROM pushes
               WHERE repository_id = $1
                 AND state = 'open'
                 AND (lease_until < (SELECT now FROM clock)
                      OR lease_until > (SELECT now FROM clock) + $4
                      OR (id = $2 AND epoch = $3))",
        )
        .bind(repository)
        .bind(own.id)
        .bind(own.epoch)
        .bind(Millis::from(MAX_LEASE_DURATION))
        .fetch_optional()
        .await?;
    let Some(open) = open else { return Ok(None) };

    let Some(epoch) = next_epoch(&mut tx, repository, 0).await? else { return Ok(None) };
    tx.query(
        r"/* pushes::take_over */
          UPDATE pushes
             SET epoch = $2,
                 router = $3,
                 lease_until = (SELECT now FROM clock) + $4
           WHERE id = $1",
    )
    .bind(open.id)
    .bind(epoch)
    .bind(owner)
    .bind(Millis::from(lease))
    .execute()
    .await?;

    let Some(state) = locked_state(&mut tx, repository).await? else { return Ok(None) };
    let replicas = state.replicas;
    let new = open.new_checksum.ok_or_else(|| {
        DatabaseError::InvalidData(format!("push {} has no new checksum", open.id))
    })?;
    tx.commit().await?;

    let handle = PushHandle { repository, id: open.id, epoch, base_version: open.base_version };
    Ok(Some(ClaimedPush { handle, new, voters: open.voters.0, repository: row, replicas }))
}

/// Closes a recovered push and advances to the next version. `checksum` is the new checksum if the
/// push committed, otherwise the old one. Replicas not in `matching` are marked out of sync.
/// Returns `false` if the push was taken over again.
pub async fn close_recovered(
    db: &Database,
    push: PushHandle,
    state: ClosedState,
    checksum: &Checksum,
    matching: &[FileserverId],
    owner: &str,
) -> Result<bool> {
    retry_conflicts(|| try_close(db, push, state, checksum, matching, owner)).await
}

async fn try_close(
    db: &Database,
    push: PushHandle,
    state: ClosedState,
    checksum: &Checksum,
    matching: &[FileserverId],
    owner: &str,
) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let version = push.base_version + 1;
    let matching = Ids::of(matching);
    let is_push = matches!(state, ClosedState::Committed);
    advance_version(
        &mut tx,
        push.repository,
        version,
        checksum,
        &matching,
        ByteSize::ZERO,
        is_push,
    )
    .await?;
    // Returning early rolls the version back.
    if !close(&mut tx, push, state, Some(owner)).await? {
        return Ok(false);
    }
    tx.commit().await?;
    Ok(true)
}

/// Records why a push cannot be recovered automatically. It stays open for an operator.
/// Returns `false` if the push was closed or taken over.
pub async fn mark_undecided(db: &Database, push: PushHandle, reason: &str) -> Result<bool> {
    let updated = db
        .write(
            r"/* pushes::mark_undecided */
              UPDATE pushes
                 SET undecided = $3
               WHERE id = $1
                 AND epoch = $2
                 AND state = 'open'",
        )
        .bind(push.id)
        .bind(push.epoch)
        .bind(reason)
        .execute()
        .await?;
    Ok(updated == 1)
}
