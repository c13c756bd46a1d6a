//! The reconcile-lfs step: compares the records with the live objects and the backup, replaces
//! damaged copies and completes purges.

mod replicated;

use super::backup::open_if_enabled;
use super::lfs::{RepositoryLfs, StoreErrors, wait_for_store};
use super::{StepContext, StepResult};
use crate::outcome::StepOutcome;
use trued_db::storage::lfs::{self, LfsRecord};
use trued_db::write_gate::permit_repair;
use trued_model::humanize::format_count;
use trued_model::lfs::LfsState;
use trued_model::write_gate::LfsWrite;
use trued_object_store::StoreError;
use trued_object_store::lfs::{LfsDirectory, LfsListing, LfsOid};
use trued_replication::lfs::LiveStore;

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    let StepContext { worker, control, .. } = step;
    let store = wait_for_store(worker).await?;
    let mut lfs = RepositoryLfs::load(worker, step.repository()?, control).await?;
    // A purge that the comparison discovers in the second store has not reached the first.
    let purging = lfs.select(|state| state == LfsState::Purging);
    let compare_backup = async {
        let Some(backup) = open_if_enabled(worker, lfs.id, control, "comparing").await? else {
            return Ok(None);
        };
        let listing = lfs.compare_backup(&backup).await?;
        Ok::<_, StepOutcome>(Some((backup.lfs(), listing)))
    };
    // Losses are reported even while the backup store is unavailable.
    let compared = compare_backup.await;
    let store = match store {
        LiveStore::External(store) => store,
        LiveStore::Fileservers { former } => {
            return replicated::run(step, lfs, &purging, former.as_ref(), compared).await;
        }
    };
    let live = store.directory(lfs.id);
    let live_listing = lfs.compare_live(&live).await?;
    let backup = compared?;

    let mut stores = vec![(&live, &live_listing)];
    stores.extend(backup.as_ref().map(|(directory, listing)| (directory, listing)));
    let refusal = complete_purges(&lfs, &purging, &stores).await?;

    let mut errors = StoreErrors::default();
    let mut repaired = 0_usize;
    let mut lost = 0_usize;
    for (oid, record) in lfs.select(LfsState::is_damaged) {
        let live_copy = live_listing.sizes.contains_key(&oid).then_some(&live);
        let backup_copy = backup.as_ref().filter(|(_, listing)| listing.sizes.contains_key(&oid));
        match lfs.repair(&store, oid, live_copy, backup_copy.map(|(directory, _)| directory)).await
        {
            Ok(Some(object)) => {
                let permit = permit_repair(LfsWrite::Repair, lfs.id)?;
                lfs::record_stored(lfs.db(), permit, &record.oid, object.size).await?;
                repaired += 1;
            }
            Ok(None) => {
                lost += 1;
                if record.state != LfsState::Lost {
                    lfs::record_states(lfs.db(), lfs.id, &[(&record, LfsState::Lost)]).await?;
                }
            }
            Err(error) => errors.add(oid, &error)?,
        }
    }
    errors.finish()?;
    if let Some(error) = refusal {
        return Err(error.into());
    }

    let now = lfs.db().now().await?;
    live.delete_abandoned_uploads(now).await?;
    if let Some((directory, _)) = &backup {
        directory.delete_abandoned_uploads(now).await?;
    }

    lfs::record_comparison(lfs.db(), lfs.id).await?;
    let message = format!(
        "{} compared: {repaired} repaired, {lost} lost, {} purged",
        format_count(lfs.records.len(), "LFS object"),
        purging.len()
    );
    Ok(StepOutcome::succeeded(message))
}

/// Deletes what the comparisons have left of purged objects, and records that. Returns a store's
/// refusal, which fails the attempt once its other work is done.
async fn complete_purges(
    lfs: &RepositoryLfs<'_>,
    purging: &[(LfsOid, LfsRecord)],
    stores: &[(&LfsDirectory, &LfsListing)],
) -> Result<Option<StoreError>, StepOutcome> {
    let mut refusal = None;
    for (oid, record) in purging {
        match delete_copies(*oid, stores, &|| (lfs.progress)(0)).await {
            Ok(()) => lfs::record_states(lfs.db(), lfs.id, &[(record, LfsState::Purged)]).await?,
            Err(error @ StoreError::DeletionRefused { .. }) => refusal = Some(error),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(refusal)
}

/// A store that refuses does not keep the next one from deleting its copy.
async fn delete_copies(
    oid: LfsOid,
    stores: &[(&LfsDirectory, &LfsListing)],
    progress: &(dyn Fn() + Send + Sync),
) -> Result<(), StoreError> {
    let mut result = Ok(());
    for (directory, listing) in stores {
        let deleted = async {
            if listing.sizes.contains_key(&oid) {
                directory.delete(oid).await?;
            }
            directory.delete_old_versions(oid, progress).await
        };
        result = result.and(deleted.await);
    }
    result
}
