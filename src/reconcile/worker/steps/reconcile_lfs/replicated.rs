//! Reconciles LFS objects that live with the replicas, and moves those of a former external store.

use std::collections::BTreeSet;

use trued_db::storage::lfs::{self, LfsRecord, copies};
use trued_db::write_gate::permit_repair;
use trued_model::humanize::format_count;
use trued_model::lfs::{LfsOid, LfsState};
use trued_model::write_gate::LfsWrite;
use trued_object_store::lfs::{LfsDirectory, LfsListing, LfsStore};
use trued_object_store::{StoreError, tolerate_refusal};

use super::complete_purges;
use crate::outcome::StepOutcome;
use crate::steps::lfs::RepositoryLfs;
use crate::steps::lfs_copies::Survey;
use crate::steps::{StepContext, StepResult};

/// A backup or a former store. `Err` means that it could not be listed.
type OtherStore = Result<Option<(LfsDirectory, LfsListing)>, StepOutcome>;

/// Does all that it can before it reports a store or fileserver that has failed.
pub(super) async fn run(
    step: StepContext<'_>,
    mut lfs: RepositoryLfs<'_>,
    purging: &[(LfsOid, LfsRecord)],
    former: Option<&LfsStore>,
    backup: OtherStore,
) -> StepResult {
    let former = match former.map(|store| store.directory(lfs.id)) {
        Some(former) => lfs.compare_external(&former).await.map(|listing| Some((former, listing))),
        None => Ok(left_store(step, &lfs).await),
    };
    let others = [&former, &backup];
    let is_listed = others.iter().all(|store| store.is_ok());
    let listed: Vec<_> = others.iter().filter_map(|store| store.as_ref().ok()?.as_ref()).collect();

    let mut survey = Survey::take(step, &mut lfs).await?;
    let replicas = survey.replicas();
    survey.apply_purges().await;
    let mut lost = BTreeSet::new();
    for oid in survey.without_copy() {
        let sources = listed.iter().filter(|(_, listing)| listing.sizes.contains_key(&oid));
        let is_restored =
            survey.restore(oid, sources.map(|(directory, _)| directory).collect()).await;
        if is_restored == Some(false) && is_listed && !survey.may_be_elsewhere(oid) {
            lost.insert(oid);
        }
    }
    let bytes = survey.fill(&replicas, None).await?;
    record_states(&lfs, &survey, &lost).await?;

    if let Ok(former) = &former {
        finish_move(&lfs, &survey, &lost, former.as_ref()).await?;
    }
    if is_listed && survey.is_purge_complete() {
        let stores: Vec<_> =
            listed.iter().map(|(directory, listing)| (directory, listing)).collect();
        if let Some(refusal) = complete_purges(&lfs, purging, &stores).await? {
            return Err(refusal.into());
        }
    }

    former?;
    if let Some((directory, _)) = backup? {
        directory.delete_abandoned_uploads(lfs.db().now().await?).await?;
    }
    let is_moving = lfs.records.iter().any(|(oid, record)| {
        let is_settled = lost.contains(oid) || survey.is_fully_replicated(*oid);
        !record.is_replicated && !record.state.is_purged() && !is_settled
    });
    survey.finish(is_moving || !purging.is_empty())?;
    lfs::record_comparison(lfs.db(), lfs.id).await?;
    let message = format!(
        "{} compared: {} copied, {} lost, {} purged",
        format_count(lfs.records.len(), "LFS object"),
        survey.copies_made,
        lost.len(),
        purging.len()
    );
    survey.require_copies(&lost)?;
    Ok(StepOutcome::Succeeded { message, bytes })
}

/// Returns the store that the fleet has left, if it may still have a lost object. It may have
/// looked empty during the move because it was not mounted.
async fn left_store(
    step: StepContext<'_>,
    lfs: &RepositoryLfs<'_>,
) -> Option<(LfsDirectory, LfsListing)> {
    let has_lost = lfs.records.values().any(|record| record.state == LfsState::Lost);
    let directory = step.worker.stores.lfs.as_ref().filter(|_| has_lost)?.directory(lfs.id);
    let listing = directory.list().await.ok()?;
    Some((directory, listing))
}

/// Records the objects that are lost, and those that no longer are.
async fn record_states(
    lfs: &RepositoryLfs<'_>,
    survey: &Survey<'_>,
    lost: &BTreeSet<LfsOid>,
) -> Result<(), StepOutcome> {
    for (oid, record) in lfs.records.iter().filter(|(_, record)| !record.state.is_purged()) {
        match survey.size(*oid, record.size) {
            // A recorded size may have come from the listing of a damaged copy.
            Some(size) if record.state != LfsState::Intact || record.size != size => {
                let permit = permit_repair(LfsWrite::Repair, lfs.id)?;
                lfs::record_stored(lfs.db(), permit, &record.oid, size).await?;
            }
            None if lost.contains(oid) && record.state != LfsState::Lost => {
                lfs::record_states(lfs.db(), lfs.id, &[(record, LfsState::Lost)]).await?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Deletes from the former store what every replica has verified, and records the move. What is
/// left of a lost object stays there.
async fn finish_move(
    lfs: &RepositoryLfs<'_>,
    survey: &Survey<'_>,
    lost: &BTreeSet<LfsOid>,
    former: Option<&(LfsDirectory, LfsListing)>,
) -> Result<(), StepOutcome> {
    let mut moved = Vec::new();
    for (oid, record) in lfs.records.iter().filter(|(_, record)| !record.state.is_purged()) {
        let is_complete = survey.is_fully_replicated(*oid);
        if is_complete
            && let Some((directory, listing)) = former
            && listing.sizes.contains_key(oid)
        {
            tolerate_refusal(directory.delete(*oid).await).map_err(|error: StoreError| {
                StepOutcome::failed(format!("cannot delete from the former store: {error}"))
            })?;
            (lfs.progress)(0);
        }
        if !record.is_replicated && (is_complete || lost.contains(oid)) {
            moved.push(*oid);
        }
    }
    Ok(copies::record_moved(lfs.db(), lfs.id, &moved).await?)
}
