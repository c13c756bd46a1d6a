//! Push rows: open, renew, take over and close. The open row serializes writes to a repository.
//!
//! The lock order is the repository row, then its replicas. A repository has at most one open push.
//! The push gets an epoch when it opens, a takeover increments it, and closing requires the current
//! epoch. A router that stalled past its lease can therefore neither close nor acknowledge the
//! push. Leases use the database clock.
//!
//! This module only stores decisions made elsewhere, except that voters are chosen inside the
//! opening transaction.
//!
//! A router commits or aborts its own push in one transaction, conditional on the push's epoch.
//!
//! In a batch, the first push is the open one and represents all. The others have rows in state
//! `batched`, which only record their user and ref updates, and which close together with it.

use std::time::Duration;

use sqlx::types::Json;
use trued_model::checksum::Checksum;
use trued_model::fleet::{DiskState, Health, Intent, ReplicaState};
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RackId, RepositoryId};
use trued_model::push::{PotentialVoter, QuorumUnavailable, VoterSelection, select_voters};
use trued_model::wire::PackStats;
use trued_model::wire::push::RefCommand;
use trued_model::write_gate::{Permit, RefWrite};
use trued_model::{ByteSize, Millis};

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::pack_stats;
use crate::repository_lock::lock;
use crate::{Database, Result, webhook_events};

pub use adopt::{
    Adoption, adopt, advance_epoch, cancel_superseded_adoption, fence_all, is_database_behind,
    pending_adoption, repositories_ahead_of_database, request_adoption,
};
pub(crate) use adopt::{abort_open_push, make_authoritative};
pub use history::{
    CommandFilter, FleetLogFilter, LogFilter, PushRecord, read, search_fleet_log, search_log,
};
pub use keys::{IdempotencyKey, KeyedPush, by_key};
pub use recovery::{ClaimedPush, OwnPush, close_recovered, mark_undecided, take_over};
pub(crate) use state::locked_state;
pub use state::{BlockingPush, PushBlockers, PushState, WriteLock, blockers, replicas, state};

mod adopt;
pub mod barrier;
mod history;
mod keys;
mod recovery;
pub mod rewind;
mod state;
pub mod turn;

/// Epochs that agents report at or above this value are ignored as invalid.
const MAX_EPOCH: i64 = 1 << 62;

/// A replica and its agent's endpoint, as needed for a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushReplica {
    pub id: FileserverId,
    pub endpoint: Endpoint,
    pub rack: RackId,
    pub zone: Option<String>,
    pub state: ReplicaState,
    /// Whether the replica has the authoritative checksum.
    pub in_sync: bool,
    /// The fileserver's desired state.
    pub intent: Intent,
    /// The fileserver's last observed health.
    pub health: Health,
    /// Whether live replicas on the fileserver count towards the replication factor.
    pub counts: bool,
    /// Whether the storage root differs from the one that stored its replicas.
    pub root_replaced: bool,
    /// The last reported condition of the fileserver's disk.
    pub disk_state: DiskState,
}

impl PushReplica {
    /// Whether the agent may be contacted.
    pub fn is_reachable(&self) -> bool {
        self.health != Health::Offline && !self.root_replaced
    }

    /// Whether the replica can serve reads when its agent is reachable.
    pub fn is_readable(&self) -> bool {
        matches!(self.state, ReplicaState::Live | ReplicaState::Leaving) && self.in_sync
    }

    /// Whether the replica is readable and reachable, and so takes part in pushes.
    pub fn accepts_pushes(&self) -> bool {
        self.is_readable() && self.is_reachable()
    }

    fn potential_voter(&self, ready: &[FileserverId]) -> PotentialVoter {
        PotentialVoter {
            fileserver: self.id,
            rack: self.rack,
            zone: self.zone.clone(),
            state: self.state,
            intent: self.intent,
            counts: self.counts,
            in_sync: self.in_sync,
            ready: ready.contains(&self.id),
        }
    }
}

/// One push of a batch, as recorded in the push log.
#[derive(Debug, Clone, Copy, serde::Serialize)]
pub struct PushEntry<'a> {
    /// The user who pushed, or the operator who changed the refs.
    pub pusher: &'a str,
    /// `None` unless a Git client or a client of the content API pushed.
    #[serde(flatten)]
    pub origin: Option<&'a PushOrigin>,
    #[serde(flatten)]
    pub key: Option<&'a IdempotencyKey>,
    /// The accepted ref updates.
    pub commands: &'a [RefCommand],
}

/// Where a push came from.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct PushOrigin {
    pub address: std::net::IpAddr,
    /// The name of the Git token, or the fingerprint of the SSH key.
    pub credential: Option<String>,
}

#[derive(Debug, Clone)]
pub struct OpenPushRequest<'a> {
    pub permit: Permit<RefWrite>,
    /// The coordinating router.
    pub router: &'a str,
    /// The version against which the commands were validated.
    pub base_version: i64,
    /// The first push of the batch.
    pub push: PushEntry<'a>,
    /// The other pushes of the batch.
    pub batched: &'a [PushEntry<'a>],
    /// The checksum after all of them.
    pub new: Checksum,
    /// Fileservers that have staged the push's objects.
    pub ready: &'a [FileserverId],
    pub lease: Duration,
    /// The highest push epoch reported by an agent. The new epoch exceeds it even after a database
    /// restore.
    pub min_epoch: i64,
}

/// A newly opened push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenPush {
    pub id: i64,
    pub epoch: i64,
    /// The repository version before the push.
    pub base_version: i64,
    /// The version of the repository's record when the push opened, or 0 if it is unrecorded.
    pub record_version: i64,
    /// The authoritative checksum before the push.
    pub base: Checksum,
    /// The checksum after the push.
    pub new: Checksum,
    /// The voter count from which the write quorum is computed.
    pub voter_count: u32,
    pub participants: VoterSelection,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpenOutcome {
    Open(OpenPush),
    /// The repository no longer exists.
    Removed,
    Locked(WriteLock),
    /// A repair holds the write barrier; retry shortly.
    Paused,
    /// Another push committed meanwhile; read the refs again.
    VersionChanged,
    /// Another push is open. Wait for it, or recover it if its lease has expired.
    Busy(BlockingPush),
    /// Too few replicas are available for a write quorum.
    NoQuorum(QuorumUnavailable),
    /// Another push has the idempotency key of one of these.
    KeyTaken,
}

/// Opens a push and chooses its voters.
pub async fn open(db: &Database, request: &OpenPushRequest<'_>) -> Result<OpenOutcome> {
    retry_conflicts(|| try_open(db, request)).await
}

async fn try_open(db: &Database, request: &OpenPushRequest<'_>) -> Result<OpenOutcome> {
    let mut tx = Tx::begin(db).await?;
    // Returning early rolls the epoch back.
    let Some(epoch) = next_epoch(&mut tx, request.permit.id(), request.min_epoch).await? else {
        return Ok(OpenOutcome::Removed);
    };
    let Some(PushState { repository: row, blockers, replicas, .. }) =
        locked_state(&mut tx, request.permit.id()).await?
    else {
        return Ok(OpenOutcome::Removed);
    };
    if let Some(outcome) = blocked_outcome(blockers) {
        return Ok(outcome);
    }
    if row.version != request.base_version {
        return Ok(OpenOutcome::VersionChanged);
    }
    let Some(base) = row.checksum.filter(|base| base.key == request.new.key) else {
        return Ok(OpenOutcome::VersionChanged);
    };
    let potential_voters: Vec<PotentialVoter> =
        replicas.iter().map(|replica| replica.potential_voter(request.ready)).collect();
    let participants = match select_voters(&potential_voters, row.voter_count) {
        Ok(participants) => participants,
        Err(shortfall) => return Ok(OpenOutcome::NoQuorum(shortfall)),
    };
    let Some(id) = insert(&mut tx, request, epoch, &participants.voters).await? else {
        return Ok(OpenOutcome::KeyTaken);
    };
    if !request.batched.is_empty() && !insert_batched(&mut tx, id, request.batched).await? {
        return Ok(OpenOutcome::KeyTaken);
    }
    tx.commit().await?;
    Ok(OpenOutcome::Open(OpenPush {
        id,
        epoch,
        base_version: request.base_version,
        record_version: row.record_version,
        base,
        new: request.new,
        voter_count: row.voter_count,
        participants,
    }))
}

/// Returns the outcome that prevents a push from opening, if any.
fn blocked_outcome(blockers: PushBlockers) -> Option<OpenOutcome> {
    match (blockers.lock, blockers.open_push) {
        (Some(write_lock), _) => Some(OpenOutcome::Locked(write_lock)),
        (None, Some(open_push)) => Some(OpenOutcome::Busy(open_push)),
        (None, None) => blockers.paused.then_some(OpenOutcome::Paused),
    }
}

/// Locks the repository row, allocates the next push epoch, greater than `min_epoch`, and ends any
/// reservation (see [`turn`]). Returns `None` if the repository is missing or removed.
async fn next_epoch(tx: &mut Tx, repository: RepositoryId, min_epoch: i64) -> Result<Option<i64>> {
    tx.query(
        r"/* pushes::next_epoch */
          UPDATE repositories
             SET push_epoch = 1 + CASE WHEN push_epoch < $2 AND $2 < $3 THEN $2 ELSE push_epoch END,
                 next_router_until = NULL
           WHERE id = $1 AND removed_at IS NULL
          RETURNING push_epoch",
    )
    .bind(repository)
    .bind(min_epoch)
    .bind(MAX_EPOCH)
    .optional_scalar()
    .await
}

/// Inserts the open push and returns its ID, unless its key is taken.
async fn insert(
    tx: &mut Tx,
    request: &OpenPushRequest<'_>,
    epoch: i64,
    voters: &[FileserverId],
) -> Result<Option<i64>> {
    tx.query(
        r"/* pushes::open */
          INSERT INTO pushes
                 (repository_id, state, base_version, epoch, router, commands, new_checksum,
                  checksum_key, voters, opened_at, lease_until, pusher, address, credential,
                  idempotency_key, request_digest)
          SELECT $1, 'open', $2, $3, $4, $5, $6, $7, $8, now, now + $9, $10, $11, $12, $13, $14
            FROM clock
           WHERE true
              ON CONFLICT (idempotency_key) WHERE idempotency_key IS NOT NULL AND state <> 'aborted'
              DO NOTHING
          RETURNING id",
    )
    .bind(request.permit.id())
    .bind(request.base_version)
    .bind(epoch)
    .bind(request.router)
    .bind(Json(request.push.commands))
    .bind(request.new.sum.to_vec())
    .bind(request.new.key)
    .bind(Json(voters))
    .bind(Millis::from(request.lease))
    .bind(request.push.pusher)
    .bind(request.push.origin.map(|origin| origin.address.to_string()))
    .bind(request.push.origin.and_then(|origin| origin.credential.as_deref()))
    .bind(request.push.key.map(|key| key.key.as_str()))
    .bind(request.push.key.map(|key| key.digest.as_str()))
    .optional_scalar()
    .await
}

/// Inserts the other pushes of a batch, copying the shared columns from the open push. Returns
/// `false` if the key of one is taken.
async fn insert_batched(tx: &mut Tx, open_id: i64, batched: &[PushEntry<'_>]) -> Result<bool> {
    let sql = r"/* pushes::insert_batched */
        INSERT INTO pushes
               (repository_id, state, base_version, epoch, router, voters, opened_at,
                lease_until, pusher, address, credential, commands, idempotency_key, request_digest)
        SELECT u.repository_id, 'batched', u.base_version, u.epoch, u.router, u.voters,
               u.opened_at, u.lease_until, e.pusher, e.address, e.credential, e.commands, e.key,
               e.digest
          FROM pushes u,
               {ROWS $2 AS e (pusher TEXT,
                              address TEXT,
                              credential TEXT,
                              commands JSONB,
                              key TEXT,
                              digest TEXT)}
         WHERE u.id = $1
            ON CONFLICT (idempotency_key) WHERE idempotency_key IS NOT NULL AND state <> 'aborted'
            DO NOTHING";
    let inserted = tx.query(sql).bind(open_id).bind(Json(batched)).execute().await?;
    Ok(usize::try_from(inserted) == Ok(batched.len()))
}

/// Renews a push's lease. Returns `false` if the push was closed or taken over.
pub async fn renew(db: &Database, id: i64, epoch: i64, lease: Duration) -> Result<bool> {
    let renewed = db
        .write(
            r"/* pushes::renew */
              UPDATE pushes
                 SET lease_until = (SELECT now FROM clock) + $3
               WHERE id = $1
                 AND epoch = $2
                 AND state = 'open'",
        )
        .bind(id)
        .bind(epoch)
        .bind(Millis::from(lease))
        .execute()
        .await?;
    Ok(renewed == 1)
}

/// Returns whether a closed push committed, for a router that lost ownership of it. Returns `None`
/// if the push is still open or its history has expired.
pub async fn was_committed(db: &Database, id: i64) -> Result<Option<bool>> {
    let state: Option<String> = db
        .read(
            r"/* pushes::was_committed */
              SELECT state
                FROM pushes
               WHERE id = $1 AND state <> 'open'",
        )
        .bind(id)
        .optional_scalar()
        .await?;
    Ok(state.map(|state| state == ClosedState::Committed.as_str()))
}

/// Identifies an open push and the epoch under which the caller owns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PushHandle {
    pub repository: RepositoryId,
    pub id: i64,
    /// The caller's epoch.
    pub epoch: i64,
    /// The repository version before the push.
    pub base_version: i64,
}

/// What the replicas that committed a push reported about their disks.
#[derive(Debug, Clone, Default)]
pub struct ReplicaSizes {
    /// The size of the largest replica, or zero if not measured. It becomes the repository's size,
    /// and the sizes of in-sync replicas are kept within 1/32 of it.
    pub largest: ByteSize,
    /// Empty for most pushes.
    pub pack_stats: Vec<(FileserverId, PackStats)>,
}

impl From<ByteSize> for ReplicaSizes {
    fn from(largest: ByteSize) -> Self {
        Self { largest, pack_stats: Vec::new() }
    }
}

/// Commits the push as the next version with checksum `new`. `matching` lists the voters and
/// followers that have this checksum; all other replicas are marked out of sync.
///
/// Returns `false` without writing if the push was taken over.
pub async fn commit(
    db: &Database,
    push: PushHandle,
    new: &Checksum,
    matching: &[FileserverId],
    sizes: impl Into<ReplicaSizes>,
) -> Result<bool> {
    let matching = Ids::of(matching);
    let sizes: ReplicaSizes = sizes.into();
    retry_conflicts(|| try_commit(db, push, new, &matching, &sizes)).await
}

async fn try_commit(
    db: &Database,
    push: PushHandle,
    new: &Checksum,
    matching: &Ids,
    sizes: &ReplicaSizes,
) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let version = push.base_version + 1;
    advance_version(&mut tx, push.repository, version, new, matching, sizes.largest, true).await?;
    // Returning early rolls the version back.
    if !close(&mut tx, push, ClosedState::Committed, None).await? {
        return Ok(false);
    }
    pack_stats::record(&mut tx, push.repository, &sizes.pack_stats, sizes.largest).await?;
    tx.commit().await?;
    Ok(true)
}

/// Aborts a push that no replica was instructed to commit, leaving the version unchanged.
/// `diverged` lists the replicas whose votes contradicted the database. The other pushes of its
/// batch lose their rows, because they are retried. Returns `false` without writing if the push was
/// taken over.
pub async fn abort(db: &Database, push: PushHandle, diverged: &[FileserverId]) -> Result<bool> {
    let diverged = Ids::of(diverged);
    retry_conflicts(|| try_abort(db, push, &diverged)).await
}

async fn try_abort(db: &Database, push: PushHandle, diverged: &Ids) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    if lock(&mut tx, push.repository).await?.is_none() {
        return Ok(false);
    }

    tx.query(
        r"/* pushes::delete_batched */
          DELETE FROM pushes
           WHERE repository_id = $1 AND state = 'batched'",
    )
    .bind(push.repository)
    .execute()
    .await?;

    // Returning early rolls the deletion back.
    if !close(&mut tx, push, ClosedState::Aborted, None).await? {
        return Ok(false);
    }

    let sql = r"/* pushes::mark_diverged */
        UPDATE replicas
           SET in_sync = FALSE,
               out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock))
         WHERE repository_id = $1
           AND state <> 'creating'
           AND in_sync
           AND fileserver_id {IN $2}";
    tx.query(sql).bind(push.repository).bind(diverged).execute().await?;
    tx.commit().await?;
    Ok(true)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClosedState {
    Committed,
    Aborted,
}

impl ClosedState {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Committed => "committed",
            Self::Aborted => "aborted",
        }
    }
}

/// Closes the push if it is open under this epoch. The repository row must be locked.
async fn close(
    tx: &mut Tx,
    push: PushHandle,
    state: ClosedState,
    recovered_by: Option<&str>,
) -> Result<bool> {
    // Each flag saves a round trip in the usual case that it is false.
    let flags: Option<(bool, bool)> = tx
        .query(
            r"/* pushes::close */
              UPDATE pushes
                 SET state = $4,
                     closed_at = (SELECT now FROM clock),
                     recovered_by = $5,
                     undecided = NULL
               WHERE id = $1
                 AND repository_id = $2
                 AND epoch = $3
                 AND state = 'open'
              RETURNING EXISTS (SELECT 1 FROM webhook_subscriptions WHERE event = 'push'),
                        EXISTS (SELECT 1
                                  FROM pushes b
                                 WHERE b.repository_id = $2 AND b.state = 'batched')",
        )
        .bind(push.id)
        .bind(push.repository)
        .bind(push.epoch)
        .bind(state.as_str())
        .bind(recovered_by)
        .fetch_optional()
        .await?;
    let Some((has_subscribers, is_batch)) = flags else { return Ok(false) };
    if has_subscribers && state == ClosedState::Committed {
        webhook_events::repositories::add_batch(tx, push.repository, push.id).await?;
    }
    if is_batch {
        close_batched(tx, push.repository, state, recovered_by).await?;
    }
    Ok(true)
}

/// Gives the other pushes of a batch the outcome of the open push.
async fn close_batched(
    tx: &mut Tx,
    repository: RepositoryId,
    state: ClosedState,
    recovered_by: Option<&str>,
) -> Result<()> {
    tx.query(
        r"/* pushes::close_batched */
          UPDATE pushes
             SET state = $2,
                 closed_at = (SELECT now FROM clock),
                 recovered_by = $3
           WHERE repository_id = $1 AND state = 'batched'",
    )
    .bind(repository)
    .bind(state.as_str())
    .bind(recovered_by)
    .execute()
    .await?;
    Ok(())
}

/// Locks the repository row and advances it to `version` with `checksum`. In-sync replicas in
/// `matching` advance with it; all others are marked out of sync.
///
/// With `is_push`, the change counts as use, unless the repository is a mirror: a mirror is pulled
/// whether or not anyone needs it.
async fn advance_version(
    tx: &mut Tx,
    repository: RepositoryId,
    version: i64,
    checksum: &Checksum,
    matching: &Ids,
    bytes: ByteSize,
    is_push: bool,
) -> Result<()> {
    tx.query(
        r"/* pushes::advance_version */
          UPDATE repositories
             SET version = $2,
                 checksum = $3,
                 checksum_key = $4,
                 bytes = CASE WHEN $5 > 0 THEN $5 ELSE bytes END,
                 (last_pushed_at, last_used_at) =
                 (SELECT COALESCE(max(now), last_pushed_at), COALESCE(max(now), last_used_at)
                    FROM clock
                   WHERE $6 AND NOT EXISTS (SELECT 1 FROM mirrors WHERE repository_id = $1)),
                 backup_changes = backup_changes + 1,
                 backup_due_since = COALESCE(backup_due_since, (SELECT now FROM clock))
           WHERE id = $1",
    )
    .bind(repository)
    .bind(version)
    .bind(checksum.sum.to_vec())
    .bind(checksum.key)
    .bind(bytes)
    .bind(is_push)
    .execute()
    .await?;

    // The size is indexed, so changing it rewrites the row's entry in every index. To limit this,
    // it is written only when it is off by more than 1/32.
    let sql = r"/* pushes::advance_replicas */
        UPDATE replicas
           SET in_sync = t.advances,
               out_of_sync_since = CASE
                                     WHEN t.advances THEN out_of_sync_since
                                     ELSE COALESCE(out_of_sync_since, (SELECT now FROM clock))
                                   END,
               version = CASE WHEN t.advances THEN $2 ELSE version END,
               checksum = CASE WHEN t.advances THEN $3 ELSE checksum END,
               checksum_key = CASE WHEN t.advances THEN $4 ELSE checksum_key END,
               bytes = CASE
                         WHEN t.advances AND $5 > 0 AND abs(bytes - $5) > bytes / 32 THEN $5
                         ELSE bytes
                       END
          FROM (SELECT r.fileserver_id,
                       r.corruption IS NULL
                         AND r.fileserver_id {IN $6} AS advances
                  FROM replicas r
                 WHERE r.repository_id = $1) t
         WHERE replicas.repository_id = $1
           AND replicas.fileserver_id = t.fileserver_id
           AND state <> 'creating'
           AND in_sync";
    tx.query(sql)
        .bind(repository)
        .bind(version)
        .bind(checksum.sum.to_vec())
        .bind(checksum.key)
        .bind(bytes)
        .bind(matching)
        .execute()
        .await?;
    Ok(())
}
