//! The backup steps: write a point, verify a chain with a trial restore, and delete a chain.
//!
//! A repository has one attempt at a time, which makes that attempt the only writer of its backup.

mod source;

use super::StepResult;
use crate::Worker;
use crate::completion::StepOutcome;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;
use trued_backup::{
    BackupError, ListedPoint, Manifest, NewPoint, RepositoryBackup, RepositoryInfo,
};
use trued_db::backups::{self, Chain, PendingBackup, WrittenPoint};
use trued_db::labels::{self, LabelOwner};
use trued_db::repositories;
use trued_git::Git;
use trued_model::attempt::Attempt;
use trued_model::fleet::Repository;
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::units::format_rounded_size;
use trued_model::wire::OperationProgress;
use trued_model::{DurationMs, Timestamp};
use trued_object_store::Store;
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
    let Some(repository) = live_repository(worker, backup.id).await? else {
        if points.is_empty() && chains.is_empty() {
            // No chain will expire, so delete the LFS objects of an interrupted first backup now.
            backup.collect_garbage(pending.read_at).await?;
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
    let written = async {
        let parent = find_parent(&backup, pending, &chains, &points).await?;
        write_point(worker, attempt, &backup, repository, parent.as_ref(), pending.read_at).await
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
    pending.stays_due = !manifest.missing_lfs.is_empty();
    backups::finish(db, attempt, pending, Some(point), &untracked).await?;
    if let Some(oid) = manifest.missing_lfs.first() {
        return Err(StepOutcome::failed(format!(
            "LFS object {oid} (1 of {}) is corrupt or lost, so backup {} lacks it; delete it from \
             the LFS store and push it again with `git lfs push --object-id`",
            manifest.missing_lfs.len(),
            manifest.id
        )));
    }
    let bytes = signed(manifest.refs.size + manifest.pack.map_or(0, |pack| pack.size));
    let kind = if manifest.parent.is_some() { "incremental" } else { "full" };
    let message = format!("{kind} backup {}, {}", manifest.id, format_rounded_size(bytes));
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
    let lfs = worker.stores.lfs.as_ref();
    let point = NewPoint { parent, now, version, info, refs: &refs, pack, lfs };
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
            Ok(()) => None,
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
    let freed = backup.delete_chain(chain).await?
        + backup.collect_garbage(db.now().await? - GARBAGE_AGE_MS).await?;
    backups::finish_expiry(db, backup.id, chain).await?;
    let message = format!("chain {chain} deleted, {} freed", format_rounded_size(signed(freed)));
    Ok(StepOutcome::Succeeded { message, bytes: 0 })
}

/// Opens the backup of the attempt's repository, reporting its progress as `phase`.
async fn open(
    worker: &Worker,
    attempt: &Attempt,
    control: &CallControl,
    phase: &'static str,
) -> Result<RepositoryBackup, StepOutcome> {
    let (Some(id), Some(url)) =
        (attempt.plan.repository_id, backups::store_url(&worker.database).await?)
    else {
        return Err(StepOutcome::Stale("backups are disabled".into()));
    };
    let store = worker.stores.backup.clone().filter(|store| store.url().to_string() == url);
    let store = store.ok_or_else(|| {
        StepOutcome::failed(format!("set backup.url to {url} on worker {}", worker.name))
    })?;
    let (progress, started, total) = (control.progress.clone(), Instant::now(), AtomicU64::new(0));
    Ok(RepositoryBackup::new(store, worker.agents.fleet(), id).with_progress(move |bytes| {
        // The time makes work that transfers nothing count as progress.
        let phase = format!("{phase} ({} s)", started.elapsed().as_secs());
        let bytes = signed(total.fetch_add(bytes, Ordering::Relaxed) + bytes);
        progress.send_replace(Some(OperationProgress { phase, bytes, total: 0 }));
    }))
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
