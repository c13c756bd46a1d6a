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
use trued_model::fleet::{DiskState, Health, Intent, ReplicaState, Repository};
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RackId, RepositoryId};
use trued_model::push::{PotentialVoter, QuorumUnavailable, VoterSelection, select_voters};
use trued_model::sql::{AgentKeys, EngineRow};
use trued_model::wire::PackStats;
use trued_model::wire::push::RefCommand;
use trued_model::{ByteSize, MAX_LEASE_DURATION, Millis, Timestamp};

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::repositories::{lock, lock_live};
use crate::{Database, Result, SqlContext, webhook_events};

pub(crate) use adopt::make_authoritative;
pub use adopt::{
    Adoption, adopt, advance_epoch, cancel_superseded_adoption, fence_all, is_database_behind,
    pending_adoption, repositories_ahead_of_database, request_adoption,
};
#[cfg(any(test, feature = "test-util"))]
pub use history::list_history;
pub use history::{
    CommandFilter, FleetLogFilter, LogFilter, PushRecord, RecentPushCounts, read, recent_counts,
    search_fleet_log, search_log,
};
pub use recovery::{ClaimedPush, OwnPush, close_recovered, expired, mark_undecided, take_over};

mod adopt;
pub mod barrier;
mod history;
mod recovery;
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

impl<R: EngineRow> sqlx::FromRow<'_, R> for PushReplica {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        let AgentKeys(keys) = AgentKeys::from_row(row)?;
        let empty_since: Option<Timestamp> = row.read("empty_since")?;
        Ok(Self {
            id: row.read("fileserver_id")?,
            endpoint: Endpoint { name: row.read("name")?, url: row.read("url")?, keys },
            rack: row.read("rack_id")?,
            zone: row.read("zone")?,
            state: row.read("state")?,
            in_sync: row.read("in_sync")?,
            intent: row.read("intent")?,
            health: row.read("health")?,
            counts: row.read("counts_for_replication")?,
            root_replaced: empty_since.is_some(),
            disk_state: row.read("disk_state")?,
        })
    }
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

/// Returns a repository's replicas in every state, ordered by fileserver.
pub async fn replicas(db: &Database, repository: RepositoryId) -> Result<Vec<PushReplica>> {
    db.read(
        r"/* pushes::replicas */
          SELECT r.fileserver_id, f.name, f.url, f.rack_id, k.zone, r.state, r.in_sync, f.intent,
                 f.health, f.counts_for_replication, f.empty_since, f.disk_state, c.public_key,
                 c.next_public_key
            FROM replicas r
            JOIN fileservers f ON f.id = r.fileserver_id
            LEFT JOIN racks k ON k.id = f.rack_id
            LEFT JOIN components c ON c.id = f.name AND c.revoked_at IS NULL
           WHERE r.repository_id = $1
           ORDER BY r.fileserver_id",
    )
    .bind(repository)
    .fetch_all()
    .await
    .sql_context("reading a repository's replicas")
}

async fn replicas_in_tx(tx: &mut Tx, repository: RepositoryId) -> Result<Vec<PushReplica>> {
    tx.query(
        r"/* pushes::replicas_in_tx */
          SELECT r.fileserver_id, f.name, f.url, f.rack_id, k.zone, r.state, r.in_sync, f.intent,
                 f.health, f.counts_for_replication, f.empty_since, f.disk_state, c.public_key,
                 c.next_public_key
            FROM replicas r
            JOIN fileservers f ON f.id = r.fileserver_id
            LEFT JOIN racks k ON k.id = f.rack_id
            LEFT JOIN components c ON c.id = f.name AND c.revoked_at IS NULL
           WHERE r.repository_id = $1
           ORDER BY r.fileserver_id",
    )
    .bind(repository)
    .fetch_all()
    .await
    .sql_context("reading a repository's replicas")
}

/// An active write lock, which rejects pushes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteLock {
    /// Reason shown to the client.
    pub reason: String,
    /// Time until the lock expires unless renewed.
    pub remaining: Duration,
}

/// Remaining lifetimes of a repository's write lock, write barrier and reservation; zero or
/// negative if unset.
#[derive(Default, sqlx_macros::FromRow)]
struct WriteGates {
    reason: String,
    lock_ms: Millis,
    barrier_ms: Millis,
    next_router: Option<String>,
    turn_ms: Millis,
    upstream: Option<String>,
}

const WRITE_GATES: &str = r"/* pushes::write_gates */
    SELECT COALESCE(write_lock_reason, '') AS reason,
           COALESCE(write_lock_until - (SELECT now FROM clock), 0) AS lock_ms,
           COALESCE(write_barrier_until - (SELECT now FROM clock), 0) AS barrier_ms,
           next_router,
           COALESCE(next_router_until - (SELECT now FROM clock), 0) AS turn_ms,
           (SELECT url FROM mirrors WHERE repository_id = $1) AS upstream
      FROM repositories
     WHERE id = $1";

impl WriteGates {
    fn lock(&self) -> Option<WriteLock> {
        let remaining = self.lock_ms.to_duration();
        (!remaining.is_zero()).then(|| WriteLock { reason: self.reason.clone(), remaining })
    }

    /// A barrier far beyond its lifetime predates a backward clock step and is ignored.
    fn is_paused(&self) -> bool {
        let remaining = self.barrier_ms.to_duration();
        !remaining.is_zero() && remaining < 2 * barrier::LIFETIME
    }

    /// A reservation beyond its lifetime predates a backward clock step and is ignored.
    fn is_reserved(&self) -> bool {
        let remaining = self.turn_ms.to_duration();
        !remaining.is_zero() && remaining <= turn::LIFETIME
    }
}

/// An open push that blocks later pushes.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct BlockingPush {
    pub id: i64,
    /// The push's epoch, which every takeover raises.
    pub epoch: i64,
    /// Remaining lease time. If negative, any process may recover the push.
    pub left_ms: Millis,
    /// Why automatic recovery is impossible, if it is.
    pub undecided: Option<String>,
}

impl BlockingPush {
    /// Treats a lease that predates a backward clock step as expired.
    fn expire_if_implausible(mut self) -> Self {
        if self.left_ms.to_duration() > MAX_LEASE_DURATION {
            self.left_ms = Millis(-1);
        }
        self
    }
}

/// Conditions that currently block pushes to a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PushBlockers {
    pub lock: Option<WriteLock>,
    /// Whether a repair holds the write barrier.
    pub paused: bool,
    pub open_push: Option<BlockingPush>,
    /// The router that has reserved the next push, if any. See [`turn`].
    pub next_router: Option<String>,
    /// The upstream URL if the repository is a mirror, which only the server may update.
    pub upstream: Option<String>,
}

/// Returns the conditions that would block a new push.
pub async fn blockers(db: &Database, repository: RepositoryId) -> Result<PushBlockers> {
    let context = "checking for push blockers";
    let gates: Option<WriteGates> =
        db.read(WRITE_GATES).bind(repository).fetch_optional().await.sql_context(context)?;
    let gates = gates.unwrap_or_default();
    let open_push: Option<BlockingPush> = db
        .read(
            r"/* pushes::blocking_push */
              SELECT id, epoch, lease_until - (SELECT now FROM clock) AS left_ms, undecided
                FROM pushes
               WHERE repository_id = $1 AND state = 'open'",
        )
        .bind(repository)
        .fetch_optional()
        .await
        .sql_context(context)?;
    let is_reserved = gates.is_reserved();
    Ok(PushBlockers {
        lock: gates.lock(),
        paused: gates.is_paused(),
        upstream: gates.upstream,
        open_push: open_push.map(BlockingPush::expire_if_implausible),
        next_router: gates.next_router.filter(|_| is_reserved),
    })
}

/// One push of a batch, as recorded in the push log.
#[derive(Debug, Clone, Copy, serde::Serialize)]
pub struct PushEntry<'a> {
    /// The user who pushed, or the operator who changed the refs.
    pub pusher: &'a str,
    /// The accepted ref updates.
    pub commands: &'a [RefCommand],
}

#[derive(Debug, Clone)]
pub struct OpenPushRequest<'a> {
    pub repository: RepositoryId,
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
}

/// Opens a push and chooses its voters.
pub async fn open(db: &Database, request: &OpenPushRequest<'_>) -> Result<OpenOutcome> {
    retry_conflicts(|| try_open(db, request)).await
}

async fn try_open(db: &Database, request: &OpenPushRequest<'_>) -> Result<OpenOutcome> {
    let mut tx = Tx::begin(db).await?;
    let Some(row) = lock_live(&mut tx, request.repository).await? else {
        return Ok(OpenOutcome::Removed);
    };
    if let Some(outcome) = check_blockers(&mut tx, &row, request.base_version).await? {
        return Ok(outcome);
    }
    let Some(base) = row.checksum.filter(|base| base.key == request.new.key) else {
        return Ok(OpenOutcome::VersionChanged);
    };
    let replicas = replicas_in_tx(&mut tx, row.id).await?;
    let potential_voters: Vec<PotentialVoter> =
        replicas.iter().map(|replica| replica.potential_voter(request.ready)).collect();
    let participants = match select_voters(&potential_voters, row.voter_count) {
        Ok(participants) => participants,
        Err(shortfall) => return Ok(OpenOutcome::NoQuorum(shortfall)),
    };
    let epoch = next_epoch(&mut tx, row.id, request.min_epoch).await?;
    let id = insert(&mut tx, request, epoch, &participants.voters).await?;
    if !request.batched.is_empty() {
        insert_batched(&mut tx, id, request.batched).await?;
    }
    tx.commit().await?;
    Ok(OpenOutcome::Open(OpenPush {
        id,
        epoch,
        base_version: request.base_version,
        base,
        new: request.new,
        voter_count: row.voter_count,
        participants,
    }))
}

/// Returns the outcome that prevents a push from opening, if any.
async fn check_blockers(
    tx: &mut Tx,
    row: &Repository,
    base_version: i64,
) -> Result<Option<OpenOutcome>> {
    let context = "checking for push blockers";
    let gates: WriteGates =
        tx.query(WRITE_GATES).bind(row.id).fetch_one().await.sql_context(context)?;
    if let Some(lock) = gates.lock() {
        return Ok(Some(OpenOutcome::Locked(lock)));
    }

    let open_push: Option<BlockingPush> = tx
        .query(
            r"/* pushes::blocking_push_in_tx */
              SELECT id, epoch, lease_until - (SELECT now FROM clock) AS left_ms, undecided
                FROM pushes
               WHERE repository_id = $1 AND state = 'open'",
        )
        .bind(row.id)
        .fetch_optional()
        .await
        .sql_context(context)?;
    if let Some(open_push) = open_push {
        return Ok(Some(OpenOutcome::Busy(open_push.expire_if_implausible())));
    }
    if gates.is_paused() {
        return Ok(Some(OpenOutcome::Paused));
    }
    Ok((row.version != base_version).then_some(OpenOutcome::VersionChanged))
}

/// Allocates the next push epoch, greater than `min_epoch`, and ends any reservation (see
/// [`turn`]). The repository row must be locked.
async fn next_epoch(tx: &mut Tx, repository: RepositoryId, min_epoch: i64) -> Result<i64> {
    tx.query(
        r"/* pushes::next_epoch */
          UPDATE repositories
             SET push_epoch = 1 + CASE WHEN push_epoch < $2 AND $2 < $3 THEN $2 ELSE push_epoch END,
                 next_router_until = NULL
           WHERE id = $1
          RETURNING push_epoch",
    )
    .bind(repository)
    .bind(min_epoch)
    .bind(MAX_EPOCH)
    .scalar()
    .await
    .sql_context("allocating a push epoch")
}

/// Inserts the open push and returns its ID.
async fn insert(
    tx: &mut Tx,
    request: &OpenPushRequest<'_>,
    epoch: i64,
    voters: &[FileserverId],
) -> Result<i64> {
    tx.query(
        r"/* pushes::open */
          INSERT INTO pushes
                 (repository_id, state, base_version, epoch, router, commands, new_checksum,
                  checksum_key, voters, opened_at, lease_until, pusher)
          SELECT $1, 'open', $2, $3, $4, $5, $6, $7, $8, now, now + $9, $10
            FROM clock
          RETURNING id",
    )
    .bind(request.repository)
    .bind(request.base_version)
    .bind(epoch)
    .bind(request.router)
    .bind(Json(request.push.commands))
    .bind(request.new.sum.to_vec())
    .bind(request.new.key)
    .bind(Json(voters))
    .bind(Millis::from(request.lease))
    .bind(request.push.pusher)
    .scalar()
    .await
    .sql_context("opening a push")
}

/// Inserts the other pushes of a batch, copying the shared columns from the open push.
async fn insert_batched(tx: &mut Tx, open_id: i64, batched: &[PushEntry<'_>]) -> Result<()> {
    let sql = tx.engine().sql(
        r"/* pushes::insert_batched, sqlite */
          INSERT INTO pushes
                 (repository_id, state, base_version, epoch, router, voters, opened_at,
                  lease_until, pusher, commands)
          SELECT u.repository_id, 'batched', u.base_version, u.epoch, u.router, u.voters,
                 u.opened_at, u.lease_until,
                 e.value->>'pusher',
                 e.value->'commands'
            FROM pushes u, json_each($2) e
           WHERE u.id = $1",
        r"/* pushes::insert_batched, postgres */
          INSERT INTO pushes
                 (repository_id, state, base_version, epoch, router, voters, opened_at,
                  lease_until, pusher, commands)
          SELECT u.repository_id, 'batched', u.base_version, u.epoch, u.router, u.voters,
                 u.opened_at, u.lease_until,
                 e.value->>'pusher',
                 e.value->'commands'
            FROM pushes u, jsonb_array_elements($2) e (value)
           WHERE u.id = $1",
    );
    tx.query(sql)
        .bind(open_id)
        .bind(Json(batched))
        .execute()
        .await
        .sql_context("opening a push")?;
    Ok(())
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
        .await
        .sql_context("renewing a push's lease")?;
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
        .await
        .sql_context("reading a push's outcome")?;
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
    if lock(&mut tx, push.repository).await?.is_none()
        || !close(&mut tx, push, ClosedState::Committed, None).await?
    {
        return Ok(false);
    }
    let version = push.base_version + 1;
    advance_version(&mut tx, push.repository, version, new, matching, sizes.largest, true).await?;
    if !sizes.pack_stats.is_empty() {
        Box::pin(record_pack_stats(&mut tx, push.repository, sizes)).await?;
    }
    tx.commit().await?;
    Ok(true)
}

/// Stores the reported pack statistics. This rewrites the rows' index entries anyway, so their
/// sizes are brought up to date too.
async fn record_pack_stats(
    tx: &mut Tx,
    repository: RepositoryId,
    sizes: &ReplicaSizes,
) -> Result<()> {
    let sql = tx.engine().sql(
        r"/* pushes::record_pack_stats, sqlite */
          UPDATE replicas
             SET packs = t.value->1->>'packs',
                 loose = t.value->1->>'loose',
                 indexed = t.value->1->>'indexed',
                 unpacked_bytes = t.value->1->>'unpacked_bytes',
                 bytes = CASE WHEN $3 > 0 THEN $3 ELSE bytes END
            FROM json_each($2) t
           WHERE replicas.repository_id = $1
             AND replicas.fileserver_id = t.value->>0",
        r"/* pushes::record_pack_stats, postgres */
          UPDATE replicas
             SET packs = CAST(t.value->1->>'packs' AS BIGINT),
                 loose = CAST(t.value->1->>'loose' AS BIGINT),
                 indexed = CAST(t.value->1->>'indexed' AS BOOLEAN),
                 unpacked_bytes = CAST(t.value->1->>'unpacked_bytes' AS BIGINT),
                 bytes = CASE WHEN CAST($3 AS BIGINT) > 0 THEN $3 ELSE bytes END
            FROM jsonb_array_elements($2) t (value)
           WHERE replicas.repository_id = $1
             AND replicas.fileserver_id = CAST(t.value->>0 AS BIGINT)",
    );
    tx.query(sql)
        .bind(repository)
        .bind(Json(&sizes.pack_stats))
        .bind(sizes.largest)
        .execute()
        .await
        .sql_context("recording pack statistics")?;
    Ok(())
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
    .await
    .sql_context("closing a push")?;

    // Returning early rolls the deletion back.
    if !close(&mut tx, push, ClosedState::Aborted, None).await? {
        return Ok(false);
    }

    let sql = tx.engine().sql(
        r"/* pushes::mark_diverged, sqlite */
          UPDATE replicas
             SET in_sync = FALSE,
                 out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock))
           WHERE repository_id = $1
             AND state <> 'creating'
             AND in_sync
             AND fileserver_id IN (SELECT value FROM json_each($2))",
        r"/* pushes::mark_diverged, postgres */
          UPDATE replicas
             SET in_sync = FALSE,
                 out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock))
           WHERE repository_id = $1
             AND state <> 'creating'
             AND in_sync
             AND fileserver_id = ANY($2)",
    );
    tx.query(sql)
        .bind(push.repository)
        .bind(diverged)
        .execute()
        .await
        .sql_context("marking diverged replicas")?;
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
    // Returning the flag saves a round trip in a fleet without subscribers.
    let has_subscribers: Option<bool> = tx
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
              RETURNING EXISTS (SELECT 1 FROM webhook_subscriptions WHERE event = 'push')",
        )
        .bind(push.id)
        .bind(push.repository)
        .bind(push.epoch)
        .bind(state.as_str())
        .bind(recovered_by)
        .optional_scalar()
        .await
        .sql_context("closing a push")?;
    let Some(has_subscribers) = has_subscribers else { return Ok(false) };
    if has_subscribers && state == ClosedState::Committed {
        Box::pin(webhook_events::add_batch(tx, push)).await?;
    }
    close_batched(tx, push.repository, state, recovered_by).await?;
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
    .await
    .sql_context("closing a push")?;
    Ok(())
}

/// Advances the repository to `version` with `checksum`. In-sync replicas in `matching`
/// advance with it; all others are marked out of sync.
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
    let context = "recording a push's outcome";
    tx.query(
        r"/* pushes::advance_version */
          UPDATE repositories
             SET version = $2,
                 checksum = $3,
                 checksum_key = $4,
                 bytes = CASE WHEN $5 > 0 THEN $5 ELSE bytes END,
                 last_pushed_at = CASE
                                    WHEN $6 AND NOT EXISTS (SELECT 1 FROM mirrors
                                                             WHERE repository_id = $1)
                                    THEN (SELECT now FROM clock)
                                    ELSE last_pushed_at
                                  END,
                 last_used_at = CASE
                                  WHEN $6 AND NOT EXISTS (SELECT 1 FROM mirrors
                                                           WHERE repository_id = $1)
                                  THEN (SELECT now FROM clock)
                                  ELSE last_used_at
                                END,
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
    .await
    .sql_context(context)?;

    let sql = tx.engine().sql(
        r"/* pushes::mark_stale, sqlite */
          UPDATE replicas
             SET in_sync = FALSE,
                 out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock))
           WHERE repository_id = $1
             AND state <> 'creating'
             AND in_sync
             AND (corruption IS NOT NULL
                  OR fileserver_id NOT IN (SELECT value FROM json_each($2)))",
        r"/* pushes::mark_stale, postgres */
          UPDATE replicas
             SET in_sync = FALSE,
                 out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock))
           WHERE repository_id = $1
             AND state <> 'creating'
             AND in_sync
             AND (corruption IS NOT NULL OR fileserver_id <> ALL($2))",
    );
    tx.query(sql).bind(repository).bind(matching).execute().await.sql_context(context)?;
    // All replicas still in sync match. The size is indexed, so changing it rewrites the row's
    // entry in every index. To limit this, it is written only when it is off by more than 1/32.
    tx.query(
        r"/* pushes::mark_in_sync */
          UPDATE replicas
             SET version = $2,
                 checksum = $3,
                 checksum_key = $4,
                 bytes = CASE WHEN $5 > 0 AND abs(bytes - $5) > bytes / 32 THEN $5 ELSE bytes END
           WHERE repository_id = $1
             AND state <> 'creating'
             AND in_sync",
    )
    .bind(repository)
    .bind(version)
    .bind(checksum.sum.to_vec())
    .bind(checksum.key)
    .bind(bytes)
    .execute()
    .await
    .sql_context(context)?;
    Ok(())
}
