//! The expire-backups step: deletes the oldest chain that the database allows to expire.

use super::backup::{GARBAGE_AGE, current_chain, live_repository, newest_point, open};
use super::{StepContext, StepResult};
use crate::outcome::StepOutcome;
use trued_backup::{BackupError, RepositoryBackup, if_usable};
use trued_db::storage::backups::{self, Chain};
use trued_db::storage::prunes::{self, Before};
use trued_model::units::format_rounded_size;

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let StepContext { worker, attempt, .. } = step;
    let db = &worker.database;
    let backup = open(step, "deleting").await?;
    let chain = backups::begin_expiry(db, attempt, backup.id).await?;
    // An edited goal may keep returning the repository, so fail to make attempts back off.
    let chain = chain.ok_or_else(|| StepOutcome::failed("every backup chain is still needed"))?;

    let is_live = live_repository(worker, backup.id).await?.is_some();
    if is_live && !has_replacement(&backup, &backups::chains(db, backup.id).await?).await? {
        backups::request(db, backup.id, backups::BackupKind::Full).await?;
        return Err(StepOutcome::failed(format!(
            "the store has lost the chain that replaces chain {}; starting a new chain",
            chain.as_millis()
        )));
    }

    let mut freed = backup.delete_chain(chain).await?;
    freed += backup.collect_garbage(db.now().await? - GARBAGE_AGE).await?;
    if !is_live {
        freed += backup.delete_remains().await?;
    }
    // A purge is complete once no chain predates it, so the last one stands for all old versions.
    if prunes::earlier_chains(db, backup.id, Before::LastRequest).await? == [chain] {
        backup.delete_old_versions().await?;
    }
    backups::finish_expiry(db, backup.id, chain).await?;
    let message =
        format!("chain {} deleted, {} freed", chain.as_millis(), format_rounded_size(freed));
    Ok(StepOutcome::succeeded(message))
}

/// Returns whether the store still has the manifests of the current chain. Its trial restore may
/// have been weeks ago.
async fn has_replacement(backup: &RepositoryBackup, chains: &[Chain]) -> Result<bool, BackupError> {
    let points = backup.points().await?;
    let newest = current_chain(chains).and_then(|chain| newest_point(chain, &points));
    let Some(newest) = newest else { return Ok(false) };
    Ok(if_usable(backup.ancestry(newest).await)?.is_some())
}
