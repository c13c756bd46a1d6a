//! Access to a repository's backup, for the backup and LFS steps.
//!
//! A repository has one attempt at a time, which makes that attempt the only writer of its backup.

use super::StepContext;
use super::progress::progress_reporter;
use crate::Worker;
use crate::backup_store::{BackupStoreMonitor, IdentityError};
use crate::outcome::StepOutcome;
use std::time::Duration;
use trued_backup::{BackupError, ListedPoint, PointId, RepositoryBackup};
use trued_db::storage::backups::{self, Chain};
use trued_db::storage::{records, repositories};
use trued_model::fleet::Repository;
use trued_model::id::RepositoryId;
use trued_object_store::Store;
use trued_rpc::CallControl;

/// Age at which incomplete data is deleted. A worker that lost its lease has stopped by then.
pub(super) const GARBAGE_AGE: Duration = Duration::from_hours(1);

/// Postpones the attempt, before it transfers anything, while the store fails its probes. That has
/// its own health code, and uses no retry so that work resumes soon after the store does. An error
/// of a store that passes its probes remains a failure, which `BACKLOG_STALLED` reports.
pub(super) fn wait_for_store(worker: &Worker) -> Result<(), StepOutcome> {
    let Some(problem) = worker.stores.backup.as_ref().and_then(Store::problem) else {
        return Ok(());
    };
    Err(unavailable(&problem))
}

fn unavailable(problem: &str) -> StepOutcome {
    StepOutcome::Unavailable(format!("the backup store is unavailable: {problem}"))
}

impl From<BackupError> for StepOutcome {
    fn from(error: BackupError) -> Self {
        Self::failed(error.to_string())
    }
}

/// Opens the backup of the attempt's repository, reporting its progress as `phase`. Waits for the
/// fleet's recovery key, so an object that cannot be authenticated is not the fault of this worker.
pub(super) async fn open(
    step: StepContext<'_>,
    phase: &'static str,
) -> Result<RepositoryBackup, StepOutcome> {
    let backup = open_if_enabled(step.worker, step.repository()?, step.control, phase).await?;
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
    let monitor = BackupStoreMonitor::of(worker).ok_or_else(|| {
        StepOutcome::failed(format!("set backup.url to {url} on worker {}", worker.name))
    })?;
    match monitor.identify().await {
        Ok(_) => {}
        Err(IdentityError::Database(error)) => return Err(error.into()),
        Err(IdentityError::Backup(BackupError::Store(error))) => {
            wait_for_store(worker)?;
            return Err(error.into());
        }
        Err(problem) => return Err(unavailable(&problem.to_string())),
    }
    let keys = worker.recovery_keys.clone();
    let backup = RepositoryBackup::new(monitor.store, keys, worker.agents.fleet(), id);
    Ok(Some(backup.with_progress(progress_reporter(control, phase))))
}

/// Brings the repository's record in the store up to date, if the database has one.
pub(super) async fn write_record(
    worker: &Worker,
    backup: &RepositoryBackup,
) -> Result<(), StepOutcome> {
    for record in records::load(&worker.database, &[backup.id]).await? {
        super::lost_record::check_store(&worker.database, backup).await?;
        backup.write_record(&record).await?;
    }
    Ok(())
}

pub(super) async fn live_repository(
    worker: &Worker,
    id: RepositoryId,
) -> trued_db::Result<Option<Repository>> {
    let repository = repositories::by_id(&worker.database, id).await?;
    Ok(repository.filter(|repository| repository.removed_at.is_none()))
}

pub(super) fn current_chain(chains: &[Chain]) -> Option<&Chain> {
    chains.iter().find(|chain| chain.superseded_at.is_none())
}

/// Returns the newest point of `chain`, or `None` if the store has lost any of its points.
pub(super) fn newest_point(chain: &Chain, points: &[ListedPoint]) -> Option<PointId> {
    let stored: Vec<_> =
        points.iter().filter(|point| point.complete && point.id.chain == chain.chain).collect();
    let is_whole = i64::try_from(stored.len()).is_ok_and(|count| count >= chain.points);
    stored.last().filter(|_| is_whole).map(|point| point.id)
}
