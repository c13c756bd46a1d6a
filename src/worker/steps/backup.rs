//! The backup steps: write a point, verify a chain with a trial restore, and delete a chain.
//!
//! A repository has one attempt at a time, which makes that attempt the only writer of its backup.

mod source;

use super::StepResult;
use super::lfs::RepositoryLfs;
use crate::Worker;
use crate::completion::StepOutcome;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;
use trued_backup::{
    BackupError, ListedPoint, Manifest, NewPoint, PointId, RepositoryBackup, RepositoryInfo,
};
use trued_db::backups::{self, Chain, PendingBackup, WrittenPoint};
use trued_db::labels::{self, LabelOwner};
use trued_db::repositories;
use trued_git::Git;
use trued_model::attempt::Attempt;
use trued_model::fleet::Repository;
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::lfs::LfsState;
use trued_model::units::format_rounded_size;
use trued_model::wire::OperationProgress;
use trued_model::{DurationMs, Timestamp};
use trued_object_store::Store;
use trued_object_store::lfs::{LfsDirectory, LfsOid};
use trued_rpc::CallControl;

/// Maximum number of points in a chain. A restore runs git once for each.
const MAX_POINTS: u32 = 1_000;
/// Increments may always reach this size, or a small repository would keep starting chains.
const MIN_INCREMENT_BYTES: u64 = 1 << 20;
/// Age at which incomplete data is deleted. A worker that lost its lease has stopped by then.
const GARBAGE_AGE_MS: DurationMs = 3_600_000;

/// Adds a backup point, or records that the repository was removed.
pub(crate) async fn back_up(
    worker: &Worker,
    attempt: &Attempt,
    control: &CallControl,
) -> StepResult {
    let (db, backup) = (&worker.database, open(worker, attempt, control, "backing up").await?);
    wait_for_store(worker)?;
    let pending = backups::pending(db, backup.id).await?;
    let mut pending =
        pending.ok_or_else(|| StepOutcome::Stale("the backup is up to date".into()))?;
    let (chains, points) = (backups::chains(db, backup.id).await?, backup.points().await?);
    let stored: BTreeSet<Timestamp> = points.iter().map(|point| point.id.chain).collect();
    let is_untracked = |id: &Timestamp| chains.iter().all(|chain| chain.chain != *id);
    let untracked: Vec<Timestamp> = stored.into_iter().filter(is_untracked).collect();
    let mut lfs = RepositoryLfs::load(worker, backup.id, control).await?;
    let Some(repository) = live_repository(worker, backup.id).await? else {
        // No other step runs for a removed repository.
        lfs.apply_purges(&backup.lfs(), &backup.lfs().list().await?).await?;
        if points.is_empty() && chains.is_empty() {
            // No chain will expire, so delete the LFS objects of an interrupted first backup now.
            backup.delete_remains().await?;
        } else {
            backup.set_removed(true).await?;
        }
        backups::finish(db, attempt, pending, None, &untracked).await?;
        return Ok(StepOutcome::Succeeded { message: "removal recorded".into(), bytes: 0 });
    };
    backup.set_removed(false).await?;
    if points.iter().any(|point| !point.complete) {
        backup.collect_garbage(pending.read_at - GARBAGE_AGE_MS).await?;
    }
    lfs.compare(&backup.lfs()).await?;
    // The Git data is backed up even while the LFS store is unavailable.
    let live = lfs.compare_live().await.map(|(directory, _)| directory);
    let written = async {
        let lfs =
            LfsSource { oids: lfs.oids(|state| !state.is_purged()), live: live.as_ref().ok() };
        let parent = find_parent(&backup, pending, &chains, &points).await?;
        write_point(worker, attempt, &backup, repository, parent.as_ref(), lfs, pending.read_at)
            .await
    };
    let manifest = match written.await {
        Ok(manifest) => manifest,
        Err(WriteError::Other(outcome)) => return Err(outcome),
        Err(WriteError::CorruptChain(reason)) => {
            backups::request(db, backup.id, true).await?;
            return Err(StepOutcome::failed(format!("{reason}; starting a new chain")));
        }
    };
    let point = WrittenPoint {
        chain: manifest.id.chain,
        points: i64::from(manifest.depth) + 1,
        bytes: signed(manifest.base_bytes + manifest.increment_bytes),
        version: manifest.id.version,
    };
    let copy_error = explain_missing_lfs(&mut lfs, live, &manifest).await.err();
    pending.stays_due = copy_error.is_some();
    backups::finish(db, attempt, pending, Some(point), &untracked).await?;
    if let Some(outcome) = copy_error {
        return Err(outcome);
    }
    let bytes = signed(manifest.refs.size + manifest.pack.map_or(0, |pack| pack.size));
    let kind = if manifest.parent.is_some() { "incremental" } else { "full" };
    let note = match manifest.missing_lfs.len() {
        0 => String::new(),
        count => format!(", without {}", format_count(count, "damaged LFS object")),
    };
    let message = format!("{kind} backup {}, {}{note}", manifest.id, format_rounded_size(bytes));
    Ok(StepOutcome::Succeeded { message, bytes })
}

/// Postpones the attempt, before it transfers anything, while the store fails its probes. That has
/// its own health code, and uses no retry so that work resumes soon after the store does. An error
/// of a store that passes its probes remains a failure, which `REPAIR_FAILING` reports.
fn wait_for_store(worker: &Worker) -> Result<(), StepOutcome> {
    let Some(problem) = worker.stores.backup.as_ref().and_then(Store::problem) else {
        return Ok(());
    };
    Err(StepOutcome::Unavailable(format!("the backup store is unavailable: {problem}")))
}

/// Records the damage that kept LFS objects out of a point. Their repair makes a backup due again.
/// Fails if the point lacks an object that may be intact.
async fn explain_missing_lfs(
    lfs: &mut RepositoryLfs<'_>,
    live: Result<LfsDirectory, StepOutcome>,
    manifest: &Manifest,
) -> Result<(), StepOutcome> {
    let first_unexplained = |lfs: &RepositoryLfs<'_>| {
        let intact = lfs.oids(|state| state == LfsState::Intact);
        manifest.missing_lfs.iter().copied().find(|oid| intact.contains(oid))
    };
    if first_unexplained(lfs).is_some() {
        lfs.check(&live?, &manifest.missing_lfs).await?;
    }
    first_unexplained(lfs).map_or(Ok(()), |oid| {
        Err(StepOutcome::failed(format!("cannot copy LFS object {oid} to backup {}", manifest.id)))
    })
}

/// The LFS objects of a new point.
struct LfsSource<'a> {
    oids: BTreeSet<LfsOid>,
    live: Option<&'a LfsDirectory>,
}

/// Why a point was not written.
enum WriteError {
    /// The chain cannot be extended.
    CorruptChain(String),
    Other(StepOutcome),
}

impl From<BackupError> for WriteError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Corrupt { .. } => Self::CorruptChain(error.to_string()),
            other => Self::Other(other.into()),
        }
    }
}

impl From<BackupError> for StepOutcome {
    fn from(error: BackupError) -> Self {
        Self::failed(error.to_string())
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
    let newest = points.iter().rfind(|point| point.complete);
    let newest = newest.filter(|point| current.is_some_and(|chain| chain.chain == point.id.chain));
    let Some(newest) = newest else { return Ok(None) };
    let parent = backup.manifest(newest.id).await?;
    let is_full = parent.depth + 1 >= MAX_POINTS
        || parent.increment_bytes > parent.base_bytes.max(MIN_INCREMENT_BYTES);
    Ok((!is_full).then_some(parent))
}

async fn write_point(
    worker: &Worker,
    attempt: &Attempt,
    backup: &RepositoryBackup,
    repository: Repository,
    parent: Option<&Manifest>,
    lfs: LfsSource<'_>,
    now: Timestamp,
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
    let LfsSource { oids: lfs, live: live_lfs } = lfs;
    let point = NewPoint { parent, now, version, info, refs: &refs, pack, lfs, live_lfs };
    Ok(Box::pin(backup.write_point(point)).await?)
}

/// Restores the newest point of the current chain to a temporary directory, and records the result.
pub(crate) async fn verify_backup(
    worker: &Worker,
    attempt: &Attempt,
    control: &CallControl,
) -> StepResult {
    let (db, backup) = (&worker.database, open(worker, attempt, control, "restoring").await?);
    wait_for_store(worker)?;
    let chains = backups::chains(db, backup.id).await?;
    let chain = current_chain(&chains)
        .ok_or_else(|| StepOutcome::Stale("the repository has no current backup".into()))?;
    let mut points = backup.points().await?;
    points.retain(|point| point.complete && point.id.chain == chain.chain);
    let is_whole = i64::try_from(points.len()).is_ok_and(|stored| stored >= chain.points);
    let error = if let Some(newest) = points.last().filter(|_| is_whole) {
        let (directory, git) = scratch_directory(worker).await?;
        let path = directory.path().join("repository.git");
        match Box::pin(backup.assemble(&git, newest.id, &path)).await {
            Ok(()) => find_omitted_lfs(worker, control, &backup, newest.id)
                .await?
                .map(|oid| format!("backup point {} lacks LFS object {oid}", newest.id)),
            Err(corrupt @ BackupError::Corrupt { .. }) => Some(corrupt.to_string()),
            Err(unknown) => return Err(unknown.into()),
        }
    } else {
        let expected = format_count(chain.points, "point");
        Some(format!("the store has {} of {expected} of chain {}", points.len(), chain.chain))
    };
    backups::record_verification(db, attempt, backup.id, chain.chain, error.as_deref()).await?;
    if let Some(error) = error {
        return Err(StepOutcome::failed(format!("{error}; starting a new chain")));
    }
    let bytes = signed(points.iter().map(|point| point.bytes).sum());
    Ok(StepOutcome::Succeeded { message: format!("chain {} restored", chain.chain), bytes })
}

/// Returns an intact LFS object that `point` should have, but does not list.
async fn find_omitted_lfs(
    worker: &Worker,
    control: &CallControl,
    backup: &RepositoryBackup,
    point: PointId,
) -> Result<Option<LfsOid>, StepOutcome> {
    let lfs = RepositoryLfs::load(worker, backup.id, control).await?;
    let mut omitted = lfs.oids(|state| state == LfsState::Intact);
    // A new record makes a backup due in the same transaction, so the order of the reads matters.
    if omitted.is_empty() || backups::pending(&worker.database, backup.id).await?.is_some() {
        return Ok(None);
    }
    for (object, _) in backup.point_lfs(point).await?.objects {
        omitted.remove(&object.oid);
    }
    Ok(omitted.first().copied())
}

async fn scratch_directory(worker: &Worker) -> Result<(tempfile::TempDir, Git), StepOutcome> {
    let parent = worker.stores.scratch.clone();
    let git_memory = worker.settings.git_memory;
    let created = tokio::task::spawn_blocking(move || {
        let directory = std::fs::create_dir_all(&parent)
            .and_then(|()| tempfile::Builder::new().prefix("trued-verify-").tempdir_in(&parent))
            .map_err(|error| format!("cannot write to {}: {error}", parent.display()))?;
        let git = Git::find(directory.path()).map_err(|error| format!("{error:#}"))?;
        Ok::<_, String>((directory, git.with_memory_limit(git_memory)))
    });
    created.await.map_err(|error| error.to_string()).flatten().map_err(StepOutcome::failed)
}

/// Deletes the oldest chain that the database allows to expire.
pub(crate) async fn expire_backups(
    worker: &Worker,
    attempt: &Attempt,
    control: &CallControl,
) -> StepResult {
    let (db, backup) = (&worker.database, open(worker, attempt, control, "deleting").await?);
    let chain = backups::begin_expiry(db, attempt, backup.id).await?;
    // An edited goal may keep returning the repository, so fail to make attempts back off.
    let chain = chain.ok_or_else(|| StepOutcome::failed("every backup chain is still needed"))?;
    let is_live = live_repository(worker, backup.id).await?.is_some();
    if is_live && !has_replacement(&backup, &backups::chains(db, backup.id).await?).await? {
        backups::request(db, backup.id, true).await?;
        return Err(StepOutcome::failed(format!(
            "the store has lost the chain that replaces chain {chain}; starting a new chain"
        )));
    }
    let mut freed = backup.delete_chain(chain).await?
        + backup.collect_garbage(db.now().await? - GARBAGE_AGE_MS).await?;
    if !is_live {
        freed += backup.delete_remains().await?;
    }
    backups::finish_expiry(db, backup.id, chain).await?;
    let message = format!("chain {chain} deleted, {} freed", format_rounded_size(signed(freed)));
    Ok(StepOutcome::Succeeded { message, bytes: 0 })
}

/// Returns whether the store still has the manifests of the current chain. Its trial restore may
/// have been weeks ago.
async fn has_replacement(backup: &RepositoryBackup, chains: &[Chain]) -> Result<bool, BackupError> {
    let current = current_chain(chains).map(|chain| chain.chain);
    let points = backup.points().await?;
    let newest = points.iter().rfind(|point| point.complete && Some(point.id.chain) == current);
    let Some(newest) = newest else { return Ok(false) };
    match backup.ancestry(newest.id).await {
        Ok(_) => Ok(true),
        Err(BackupError::Corrupt { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Opens the backup of the attempt's repository, reporting its progress as `phase`.
async fn open(
    worker: &Worker,
    attempt: &Attempt,
    control: &CallControl,
    phase: &'static str,
) -> Result<RepositoryBackup, StepOutcome> {
    let id = attempt.plan.repository_id;
    let id = id.ok_or_else(|| StepOutcome::Stale("the plan has no repository".into()))?;
    let backup = open_if_enabled(worker, id, control, phase).await?;
    backup.ok_or_else(|| StepOutcome::Stale("backups are disabled".into()))
}

/// Like [`open`], but returns `None` if the fleet has no backups.
pub(super) async fn open_if_enabled(
    worker: &Worker,
    id: RepositoryId,
    control: &CallControl,
    phase: &'static str,
) -> Result<Option<RepositoryBackup>, StepOutcome> {
    let Some(url) = backups::store_url(&worker.database).await? else { return Ok(None) };
    let store = worker.stores.backup.clone().filter(|store| store.url().to_string() == url);
    let store = store.ok_or_else(|| {
        StepOutcome::failed(format!("set backup.url to {url} on worker {}", worker.name))
    })?;
    let backup = RepositoryBackup::new(store, worker.agents.fleet(), id);
    Ok(Some(backup.with_progress(progress_reporter(control, phase))))
}

/// Returns a function that adds transferred bytes to the attempt's progress.
pub(super) fn progress_reporter(
    control: &CallControl,
    phase: &'static str,
) -> impl Fn(u64) + Send + Sync + use<> {
    let progress = control.progress.clone();
    let started = Instant::now();
    let total = AtomicU64::new(0);
    move |bytes| {
        // The time makes work that transfers nothing count as progress.
        let phase = format!("{phase} ({} s)", started.elapsed().as_secs());
        let bytes = signed(total.fetch_add(bytes, Ordering::Relaxed) + bytes);
        progress.send_replace(Some(OperationProgress { phase, bytes, total: 0 }));
    }
}

async fn live_repository(
    worker: &Worker,
    id: RepositoryId,
) -> trued_db::Result<Option<Repository>> {
    let repository = repositories::by_id(&worker.database, id).await?;
    Ok(repository.filter(|repository| repository.removed_at.is_none()))
}

fn current_chain(chains: &[Chain]) -> Option<&Chain> {
    chains.iter().find(|chain| chain.superseded_at.is_none())
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
