//! Two-phase removal of a replica: the intent is recorded before the disk is touched, and the
//! outcome afterwards.
//!
//! The intent transaction locks the repository row at the version of the other replicas' checksums.
//! It requires that no push is open and that enough other countable replicas are in sync, then
//! marks the replica. From then on the replica serves no reads, does not vote, and must be treated
//! as possibly deleted.
//!
//! Concurrent removals share the transaction of each phase.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use sqlx::types::Json;
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::id::{FileserverId, RepositoryId};

use super::guards::{
    Checked, Guard, Requirement, WriteOutcome, lock_and_check, lock_and_check_all,
};
use super::lfs;
use crate::engine::batches::{self, BatchedWrite, Locking, Outcomes};
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::{Database, Result};

/// Result of recording a removal intent. Only `Marked` writes anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalDecision {
    /// The replica is now in state `removing`.
    Marked,
    /// The version changed, a push is open, or the repository was removed.
    RepositoryChanged,
    /// A newer attempt has superseded this epoch.
    StaleEpoch,
    /// The removal would leave the repository under-replicated.
    StillNeeded {
        /// Number of other healthy replicas.
        others: i64,
        replication_factor: u32,
    },
    /// The replica does not exist, or is neither live nor leaving.
    NotFound,
}

/// Records the intent to remove a replica. `confirmed` lists the other replicas whose agents
/// reported the authoritative checksum at `version`.
pub async fn begin(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    version: i64,
    epoch: i64,
    confirmed: &[FileserverId],
) -> Result<RemovalDecision> {
    // A replica cannot justify its own removal.
    let confirmed = Ids(confirmed.iter().filter(|id| **id != fileserver).map(|id| id.0).collect());
    let guard = Guard { repository, epoch, requires: Requirement::Version(version) };
    batches::write(db, BeginRemoval { guard, fileserver, confirmed }).await
}

#[derive(Debug, Clone)]
struct BeginRemoval {
    guard: Guard,
    fileserver: FileserverId,
    confirmed: Ids,
}

impl BatchedWrite for BeginRemoval {
    type Key = RepositoryId;
    type Outcome = RemovalDecision;

    fn key(&self) -> RepositoryId {
        self.guard.repository
    }

    fn apply<'a>(
        tx: &'a mut Tx,
        batch: &'a [Self],
        locking: Locking,
    ) -> BoxFuture<'a, Result<Outcomes<Self>>> {
        Box::pin(begin_all(tx, batch, locking))
    }
}

async fn begin_all(
    tx: &mut Tx,
    batch: &[BeginRemoval],
    locking: Locking,
) -> Result<BTreeMap<RepositoryId, RemovalDecision>> {
    let guards: Vec<Guard> = batch.iter().map(|removal| removal.guard).collect();
    let Checked { passed, rejected } = lock_and_check_all(tx, &guards, locking).await?;
    let mut decisions = BTreeMap::new();
    for (id, rejection) in rejected {
        let decision = match rejection {
            WriteOutcome::StaleEpoch => RemovalDecision::StaleEpoch,
            _ => RemovalDecision::RepositoryChanged,
        };
        decisions.insert(id, decision);
    }

    let ids = Ids(passed.keys().map(|id| id.0).collect());
    let healthy = healthy_replicas(tx, &ids).await?;
    // The worker has compared the LFS objects, but an upload may have missed a replica since.
    let behind = lfs::copies::behind(tx, &ids).await?;
    let mut surplus = Vec::new();
    for removal in batch {
        let Some(row) = passed.get(&removal.guard.repository) else { continue };
        let mut confirmed = removal.confirmed.clone();
        confirmed
            .0
            .retain(|other| !behind.contains(&(row.id, removal.fileserver, FileserverId(*other))));
        let others = count_among(&healthy, row.id, &confirmed);
        let replication_factor = row.replication_factor;
        if others < i64::from(replication_factor) {
            decisions.insert(row.id, RemovalDecision::StillNeeded { others, replication_factor });
        } else {
            decisions.insert(row.id, RemovalDecision::NotFound);
            surplus.push((row.id, removal.fileserver));
        }
    }
    for id in mark_removing(tx, &surplus).await? {
        decisions.insert(id, RemovalDecision::Marked);
    }
    Ok(decisions)
}

/// Marks those of the replicas that are live or leaving, and returns their repositories.
async fn mark_removing(
    tx: &mut Tx,
    replicas: &[(RepositoryId, FileserverId)],
) -> Result<Vec<RepositoryId>> {
    if replicas.is_empty() {
        return Ok(Vec::new());
    }
    let sql = r"/* removals::begin */
        UPDATE replicas
           SET state = 'removing', state_since = (SELECT now FROM clock)
         WHERE {PAIR (repository_id, fileserver_id) IN $1, $2}
           AND state IN ('live', 'leaving')
        RETURNING repository_id";
    tx.query(sql).bind_pairs(replicas).scalars().await
}

/// Counts the replicas in `among` that are live, countable, in sync and reachable.
pub(crate) async fn count_healthy(
    tx: &mut Tx,
    repository: RepositoryId,
    among: &Ids,
) -> Result<i64> {
    let healthy = healthy_replicas(tx, &Ids::of(&[repository])).await?;
    Ok(count_among(&healthy, repository, among))
}

fn count_among(
    healthy: &BTreeSet<(RepositoryId, FileserverId)>,
    repository: RepositoryId,
    among: &Ids,
) -> i64 {
    // A fileserver that `among` repeats counts once.
    let all = (repository, FileserverId(i64::MIN))..=(repository, FileserverId(i64::MAX));
    healthy.range(all).map(|(_, fileserver)| i64::from(among.0.contains(&fileserver.0))).sum()
}

async fn healthy_replicas(
    tx: &mut Tx,
    repositories: &Ids,
) -> Result<BTreeSet<(RepositoryId, FileserverId)>> {
    let sql = r"/* removals::healthy_replicas */
        SELECT r.repository_id, r.fileserver_id
          FROM replicas r
          JOIN fileservers f ON f.id = r.fileserver_id
         WHERE r.repository_id {IN $1}
           AND r.state = 'live'
           AND r.in_sync
           AND f.counts_for_replication
           AND f.health <> 'offline'
           AND f.empty_since IS NULL";
    let rows: Vec<(RepositoryId, FileserverId)> =
        tx.query(sql).bind(repositories).fetch_all().await?;
    Ok(rows.into_iter().collect())
}

/// Cancels the removal of a replica that is still on disk and is needed. The replica becomes
/// `leaving`, with the checksum that its agent reported at `version`.
pub async fn cancel(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    version: i64,
    epoch: i64,
    checksum: &Checksum,
) -> Result<WriteOutcome> {
    retry_conflicts(|| try_cancel(db, repository, fileserver, version, epoch, checksum)).await
}

async fn try_cancel(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    version: i64,
    epoch: i64,
    checksum: &Checksum,
) -> Result<WriteOutcome> {
    let mut tx = Tx::begin(db).await?;
    let row = match lock_and_check(&mut tx, repository, Some(version), epoch).await? {
        Ok(row) => row,
        Err(rejection) => return Ok(rejection),
    };

    let in_sync = row.checksum.as_ref() == Some(checksum);
    let updated = tx
        .query(
            r"/* removals::cancel */
              UPDATE replicas
                 SET state = 'leaving',
                     state_since = (SELECT now FROM clock),
                     checksum = $4,
                     checksum_key = $5,
                     in_sync = $6,
                     version = CASE WHEN $6 THEN $3 ELSE version END,
                     out_of_sync_since = CASE
                                           WHEN $6 THEN NULL
                                           ELSE COALESCE(out_of_sync_since, (SELECT now FROM clock))
                                         END
               WHERE repository_id = $1
                 AND fileserver_id = $2
                 AND state = 'removing'",
        )
        .bind(repository)
        .bind(fileserver)
        .bind(version)
        .bind(checksum.sum.to_vec())
        .bind(checksum.key)
        .bind(in_sync)
        .execute()
        .await?;
    if updated != 1 {
        return Ok(WriteOutcome::RepositoryChanged);
    }
    tx.commit().await?;
    Ok(WriteOutcome::Written)
}

/// Details of a replica that its agent moved to quarantine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuarantineRecord {
    /// Path relative to the agent's storage root.
    pub path: String,
    /// Bytes on disk.
    pub bytes: ByteSize,
    pub reason: String,
}

/// Completes a removal: deletes the replica row and records the quarantine entry, which is `None`
/// if nothing was on disk. Also works if the repository was removed meanwhile.
pub async fn finish(
    db: &Database,
    repository: RepositoryId,
    fileserver: FileserverId,
    epoch: i64,
    quarantined: Option<&QuarantineRecord>,
) -> Result<WriteOutcome> {
    let guard = Guard { repository, epoch, requires: Requirement::Exists };
    let removal = FinishRemoval { guard, fileserver, quarantined: quarantined.cloned() };
    batches::write(db, removal).await
}

#[derive(Debug, Clone)]
struct FinishRemoval {
    guard: Guard,
    fileserver: FileserverId,
    quarantined: Option<QuarantineRecord>,
}

impl BatchedWrite for FinishRemoval {
    type Key = RepositoryId;
    type Outcome = WriteOutcome;

    fn key(&self) -> RepositoryId {
        self.guard.repository
    }

    fn apply<'a>(
        tx: &'a mut Tx,
        batch: &'a [Self],
        locking: Locking,
    ) -> BoxFuture<'a, Result<Outcomes<Self>>> {
        Box::pin(finish_all(tx, batch, locking))
    }
}

async fn finish_all(
    tx: &mut Tx,
    batch: &[FinishRemoval],
    locking: Locking,
) -> Result<BTreeMap<RepositoryId, WriteOutcome>> {
    let guards: Vec<Guard> = batch.iter().map(|removal| removal.guard).collect();
    let Checked { passed, rejected: mut outcomes } =
        lock_and_check_all(tx, &guards, locking).await?;
    let mut replicas: Vec<(RepositoryId, FileserverId)> =
        batch.iter().map(|removal| (removal.key(), removal.fileserver)).collect();
    replicas.retain(|(id, _)| passed.contains_key(id));
    let deleted = delete_replicas(tx, &replicas).await?;
    replicas.retain(|(id, _)| deleted.contains(id));
    outcomes.extend(passed.keys().map(|&id| (id, WriteOutcome::RepositoryChanged)));
    outcomes.extend(deleted.iter().map(|&id| (id, WriteOutcome::Written)));

    let mut rows: Vec<QuarantineRow<'_>> = batch.iter().filter_map(QuarantineRow::of).collect();
    rows.retain(|row| deleted.contains(&row.repository));
    record_quarantine(tx, &rows).await?;
    clear_inventory_flags(tx, &replicas).await?;
    Ok(outcomes)
}

/// Deletes those of the replicas that are in state `removing`, and returns their repositories,
/// which must be distinct.
pub(crate) async fn delete_replicas(
    tx: &mut Tx,
    replicas: &[(RepositoryId, FileserverId)],
) -> Result<Vec<RepositoryId>> {
    if replicas.is_empty() {
        return Ok(Vec::new());
    }
    // Forces a lookup by ID: the index of removing replicas may be far larger than expected.
    let sql = r"/* removals::delete_replicas */
        DELETE FROM replicas
         WHERE {PAIR (repository_id, fileserver_id) IN $1, $2}
           AND state {postgres: || ''} = 'removing'
        RETURNING repository_id";
    tx.query(sql).bind_pairs(replicas).scalars().await
}

/// Clears the inventory flags of replicas that no longer exist. The repositories must be distinct.
pub(crate) async fn clear_inventory_flags(
    tx: &mut Tx,
    replicas: &[(RepositoryId, FileserverId)],
) -> Result<()> {
    if replicas.is_empty() {
        return Ok(());
    }
    let sql = r"/* removals::clear_inventory_flags */
        DELETE FROM inventory_drift
         WHERE {PAIR (repository_id, fileserver_id) IN $1, $2}";
    tx.query(sql).bind_pairs(replicas).execute().await?;
    Ok(())
}

/// JSON form of a quarantine entry, for the bulk insert.
#[derive(serde::Serialize)]
struct QuarantineRow<'a> {
    repository: RepositoryId,
    fileserver: FileserverId,
    path: &'a str,
    reason: &'a str,
    bytes: ByteSize,
}

impl<'a> QuarantineRow<'a> {
    fn of(removal: &'a FinishRemoval) -> Option<Self> {
        let record = removal.quarantined.as_ref()?;
        Some(Self {
            repository: removal.guard.repository,
            fileserver: removal.fileserver,
            path: &record.path,
            reason: &record.reason,
            bytes: record.bytes,
        })
    }
}

async fn record_quarantine(tx: &mut Tx, rows: &[QuarantineRow<'_>]) -> Result<()> {
    if rows.is_empty() {
        return Ok(());
    }
    let sql = r"/* removals::record_quarantine */
        INSERT INTO quarantine (repository_id, fileserver_id, path, since, reason, bytes)
        SELECT t.repository, t.fileserver, t.path, (SELECT now FROM clock), t.reason, t.bytes
          FROM {ROWS $1 AS t (repository BIGINT,
                              fileserver BIGINT,
                              path TEXT,
                              reason TEXT,
                              bytes BIGINT)}
         WHERE true
            ON CONFLICT DO NOTHING";
    tx.query(sql).bind(Json(rows)).execute().await?;
    Ok(())
}
