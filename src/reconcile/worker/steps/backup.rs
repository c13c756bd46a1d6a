//! Access to a repository's backup, for the backup and LFS steps.
//!
//! A repository has one attempt at a time, which makes that attempt the only writer of its backup.

use super::StepContext;
use super::progress::progress_reporter;
use crate::Worker;
use crate::outcome::StepOutcome;
use std::time::Duration;
use trued_backup::{BackupError, RepositoryBackup};
use trued_db::storage::backups::{self, Chain};
use trued_db::storage::repositories;
use trued_model::fleet::Repository;
use trued_model::id::RepositoryId;
use trued_object_store::Store;
use trued_rpc::CallControl;

/// Age at which incomplete data is deleted. A worker that lost its lease has stopped by then.
pub(super) const GARBAGE_AGE: Duration = Duration::from_hours(1);

/// Postpones the attempt, before it transfers anything, while the store fails its probes. That has
/// its own health code, and uses no retry so that work resumes soon after the store does. An error
/// of a store that passes its probes remains a failure, which `REPAIR_FAILING` reports.
pub(super) fn wait_for_store(worker: &Worker) -> Result<(), StepOutcome> {
    let Some(problem) = worker.stores.backup.as_ref().and_then(Store::problem) else {
        return Ok(());
    };
    Err(StepOutcome::Unavailable(format!("the backup store is unavailable: {problem}")))
}

impl From<BackupError> for StepOutcome {
    fn from(error: BackupError) -> Self {
        Self::failed(error.to_string())
    }
}

/// Opens the backup of the attempt's repository, reporting its progress as `phase`.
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
    let store = worker.stores.backup.clone().filter(|store| store.url().to_string() == url);
    let store = store.ok_or_else(|| {
        StepOutcome::failed(format!("set backup.url to {url} on worker {}", worker.name))
    })?;
    let backup = RepositoryBackup::new(store, worker.agents.fleet(), id);
    Ok(Some(backup.with_progress(progress_reporter(control, phase))))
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
