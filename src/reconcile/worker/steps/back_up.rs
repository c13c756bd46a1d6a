//! The back-up step: adds a backup point, or records that the repository was removed.

mod source;

use super::backup::{
    GARBAGE_AGE, current_chain, live_repository, newest_point, open, wait_for_store, write_record,
};
use super::lfs::{RepositoryLfs, live_store};
use super::{StepContext, StepResult};
use crate::Worker;
use crate::backup_store::has_all_files;
use crate::outcome::StepOutcome;
use std::collections::BTreeSet;
use trued_backup::{
    BackupError, ListedPoint, Manifest, NewPoint, RepositoryBackup, RepositoryInfo, if_usable,
};
use trued_db::access::recovery_key;
use trued_db::clock_state;
use trued_db::storage::backups::{self, Chain, PendingBackup, WrittenPoint};
use trued_db::topology::labels::{self, LabelOwner};
use trued_model::attempt::Attempt;
use trued_model::fleet::Repository;
use trued_model::humanize::format_count;
use trued_model::lfs::LfsState;
use trued_model::units::format_rounded_size;
use trued_model::{ByteSize, Timestamp};
use trued_object_store::StoreError;
use trued_object_store::lfs::{LfsDirectory, LfsOid, LfsSource};
use trued_replication::lfs::{LfsReplicas, LiveStore, ReplicatedSource};

/// Maximum number of points in a chain. A restore runs git once for each.
const MAX_POINTS: u32 = 1_000;
/// Increments may always reach this size, or a small repository would keep starting chains.
const MIN_INCREMENT_BYTES: ByteSize = ByteSize::mib(1);

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let StepContext { worker, attempt, control, .. } = step;
    let db = &worker.database;
    let backup = open(step, "backing up").await?;
    wait_for_store(worker)?;
    let chains = backups::chains(db, backup.id).await?;
    if chains.iter().any(Chain::awaits_refill) {
        backups::request(db, backup.id, backups::BackupKind::Incremental).await?;
    }
    let Some(mut pending) = backups::pending(db, backup.id).await? else {
        return Err(StepOutcome::Stale("the backup is up to date".into()));
    };

    let signing_key = worker.recovery_keys.signing_key().map_err(BackupError::from)?;
    write_record(worker, &backup).await?;
    let points = backup.points().await?;
    let is_stored = |chain: &Chain| has_all_files(chain, &points);
    if pending.is_record_only && current_chain(&chains).is_some_and(is_stored) {
        backups::finish_record(db, attempt, pending).await?;
        return Ok(StepOutcome::succeeded("record stored"));
    }
    let untracked = untracked_chains(&points, &chains);
    let mut lfs = RepositoryLfs::load(worker, backup.id, control).await?;
    let Some(repository) = live_repository(worker, backup.id).await? else {
        // No other step runs for a removed repository.
        backup.purge_lfs(lfs.oids(LfsState::is_purged)).await?;
        if points.is_empty() && chains.is_empty() {
            // No chain will expire, so delete the LFS objects of an interrupted first backup now.
            backup.delete_remains().await?;
        } else {
            backup.mark_removed().await?;
        }
        backups::finish(db, attempt, pending, None, &untracked).await?;
        return Ok(StepOutcome::succeeded("removal recorded"));
    };

    if points.iter().any(|point| !point.complete) {
        match backup.collect_garbage(pending.read_at - GARBAGE_AGE).await {
            // Garbage that must stay is no reason to go without a backup.
            Ok(_) | Err(BackupError::Store(StoreError::DeletionRefused { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }
    lfs.compare_backup(&backup).await?;
    // The Git data is backed up even while the LFS store is unavailable.
    let live = Live::open(worker, &mut lfs).await;

    let times = Times { clock: pending.read_at, corrected: clock_state::corrected_now(db).await? };
    let written = async {
        let live = live.as_ref().ok().map(Live::source);
        let lfs = PointLfs { oids: lfs.oids(|state| !state.is_purged()), live };
        let parent = find_parent(&backup, pending, &chains, &points).await?;
        write_point(worker, attempt, &backup, repository, parent.as_ref(), lfs, times).await
    };
    let manifest = match written.await {
        Ok(manifest) => manifest,
        Err(WriteError::Other(outcome)) => return Err(outcome),
        Err(WriteError::CorruptChain(reason)) => {
            backups::request(db, backup.id, backups::BackupKind::Full).await?;
            return Err(StepOutcome::failed(format!("{reason}; starting a new chain")));
        }
    };

    let point = WrittenPoint {
        chain: manifest.id.chain,
        points: i64::from(manifest.depth) + 1,
        bytes: manifest.base_bytes + manifest.increment_bytes,
        version: manifest.id.version,
    };
    let copy_error = explain_missing_lfs(step, &mut lfs, live, &manifest).await.err();
    // A rotation makes only the backups due that were recorded before it.
    let was_rotated = recovery_key::current(db).await?.is_some_and(|key| key != signing_key);
    pending.stays_due = copy_error.is_some() || was_rotated;
    backups::finish(db, attempt, pending, Some(point), &untracked).await?;
    if let Some(outcome) = copy_error {
        return Err(outcome);
    }
    Ok(success(&manifest))
}

fn success(manifest: &Manifest) -> StepOutcome {
    let bytes = manifest.refs.size + manifest.pack.map_or(ByteSize::ZERO, |pack| pack.size);
    let kind = if manifest.parent.is_some() { "incremental" } else { "full" };
    let note = match manifest.missing_lfs.len() {
        0 => String::new(),
        count => format!(", without {}", format_count(count, "damaged LFS object")),
    };
    let message = format!("{kind} backup {}, {}{note}", manifest.id, format_rounded_size(bytes));
    StepOutcome::Succeeded { message, bytes }
}

/// Returns the chains that the store has and the database does not, as after a database restore.
fn untracked_chains(points: &[ListedPoint], tracked: &[Chain]) -> Vec<Timestamp> {
    let stored: BTreeSet<Timestamp> = points.iter().map(|point| point.id.chain).collect();
    stored.into_iter().filter(|id| tracked.iter().all(|chain| chain.chain != *id)).collect()
}

/// Records the damage that kept LFS objects out of a point. Their repair makes a backup due again.
/// Fails if the point lacks an object that may be intact.
async fn explain_missing_lfs(
    step: StepContext<'_>,
    lfs: &mut RepositoryLfs<'_>,
    live: Result<Live, StepOutcome>,
    manifest: &Manifest,
) -> Result<(), StepOutcome> {
    let first_unexplained = |lfs: &RepositoryLfs<'_>| {
        let intact = lfs.oids(|state| state == LfsState::Intact);
        manifest.missing_lfs.iter().copied().find(|oid| intact.contains(oid))
    };
    if first_unexplained(lfs).is_some() {
        match live? {
            Live::External(directory) => lfs.check(&directory, &manifest.missing_lfs).await?,
            // Only a comparison of all replicas can tell a loss from an outage.
            Live::Replicas(_) => {
                trued_db::storage::lfs::request_comparison(&step.worker.database, lfs.id).await?;
            }
        }
    }
    first_unexplained(lfs).map_or(Ok(()), |oid| {
        Err(StepOutcome::failed(format!("cannot copy LFS object {oid} to backup {}", manifest.id)))
    })
}

/// Where a backup reads new LFS objects.
enum Live {
    External(LfsDirectory),
    Replicas(ReplicatedSource),
}

impl Live {
    async fn open(worker: &Worker, lfs: &mut RepositoryLfs<'_>) -> Result<Self, StepOutcome> {
        match live_store(worker).await.map_err(|error| StepOutcome::failed(error.to_string()))? {
            LiveStore::External(store) => {
                let directory = store.directory(lfs.id);
                lfs.compare_live(&directory).await?;
                Ok(Self::External(directory))
            }
            LiveStore::Fileservers { former } => {
                let replicas = LfsReplicas::load(&worker.database, &worker.agents, lfs.id).await?;
                let sizes = lfs.records.iter().map(|(oid, record)| (*oid, record.size)).collect();
                Ok(Self::Replicas(ReplicatedSource { replicas, former, sizes }))
            }
        }
    }

    fn source(&self) -> &dyn LfsSource {
        match self {
            Self::External(directory) => directory,
            Self::Replicas(replicas) => replicas,
        }
    }
}

/// The LFS objects of a new point.
struct PointLfs<'a> {
    oids: BTreeSet<LfsOid>,
    live: Option<&'a dyn LfsSource>,
}

/// The time of a new point, by the database's clock and without that clock's known error.
#[derive(Clone, Copy)]
struct Times {
    clock: Timestamp,
    corrected: Timestamp,
}

/// Why a point was not written.
enum WriteError {
    /// The chain cannot be extended.
    CorruptChain(String),
    Other(StepOutcome),
}

impl From<BackupError> for WriteError {
    fn from(error: BackupError) -> Self {
        if error.is_unusable() {
            Self::CorruptChain(error.to_string())
        } else {
            Self::Other(error.into())
        }
    }
}

/// Returns the point to build on, or `None` to start a chain. The store's newest point must belong
/// to the database's current chain. It does not after either of them was replaced or rolled back.
async fn find_parent(
    backup: &RepositoryBackup,
    pending: PendingBackup,
    chains: &[Chain],
    points: &[ListedPoint],
) -> Result<Option<Manifest>, BackupError> {
    let current = current_chain(chains).filter(|chain| chain.base_changes >= pending.full_from);
    let Some(current) = current.filter(|chain| has_all_files(chain, points)) else {
        return Ok(None);
    };
    let newest = points.iter().rfind(|point| point.complete).map(|point| point.id);
    let newest = newest_point(current, points).filter(|point| Some(*point) == newest);
    let Some(newest) = newest else { return Ok(None) };
    // After the loss of a key, every chain is unusable. That is not a failure of this attempt.
    if current.predates_store && if_usable(backup.ancestry(newest).await)?.is_none() {
        return Ok(None);
    }
    // New points must outlast the deletion of an earlier key.
    let base = points.iter().find(|point| point.complete && point.id.chain == current.chain);
    if !backup.is_signed_with_current_key(base.map_or(newest, |base| base.id)).await? {
        return Ok(None);
    }
    let parent = backup.manifest(newest).await?;
    let is_at_limit = parent.depth + 1 >= MAX_POINTS
        || parent.increment_bytes > parent.base_bytes.max(MIN_INCREMENT_BYTES);
    Ok((!is_at_limit).then_some(parent))
}

async fn write_point(
    worker: &Worker,
    attempt: &Attempt,
    backup: &RepositoryBackup,
    repository: Repository,
    parent: Option<&Manifest>,
    lfs: PointLfs<'_>,
    times: Times,
) -> Result<Manifest, WriteError> {
    let haves = match parent {
        Some(parent) => backup.refs(parent).await?.tips(),
        None => Vec::new(),
    };
    let labels = labels::of(&worker.database, LabelOwner::Repository, vec![backup.id.0]).await;
    let mut labels = labels.map_err(|error| WriteError::Other(error.into()))?;
    let content = source::read(worker, attempt, &repository, &haves).await;
    let source::Content { version, refs, pack } = content.map_err(WriteError::Other)?;

    let info = RepositoryInfo {
        name: repository.name,
        object_format: repository.object_format,
        replication_factor: repository.replication_factor,
        labels: labels.remove(&backup.id.0).unwrap_or_default(),
    };
    let PointLfs { oids: lfs, live: live_lfs } = lfs;
    let taken_at = times.corrected;
    // An ID in the future would make every later one follow it.
    let now = taken_at.min(times.clock);
    let point = NewPoint { parent, now, taken_at, version, info, refs: &refs, pack, lfs, live_lfs };
    Ok(backup.write_point(point).await?)
}
