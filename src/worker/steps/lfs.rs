//! The LFS steps: reconcile the database with the stores, and scrub the objects.
//!
//! Each object's result is recorded at once, so a preempted attempt loses little work. Only a
//! store's response counts as damage; an error leaves the record unchanged.

use super::StepResult;
use super::backup::{open_if_enabled, progress_reporter};
use crate::Worker;
use crate::completion::StepOutcome;
use futures::{StreamExt as _, TryStreamExt as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trued_db::Database;
use trued_db::lfs::{self, LfsRecord};
use trued_model::attempt::Attempt;
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::lfs::LfsState;
use trued_object_store::StoreError;
use trued_object_store::lfs::{
    LfsCondition, LfsDirectory, LfsListing, LfsObject, LfsOid, LfsStore,
};
use trued_rpc::CallControl;

/// Records that one statement reads.
const PAGE_ROWS: i64 = 10_000;
/// Records that one transaction writes. Pushes to the repository wait for it.
const ROWS_PER_TRANSACTION: usize = 200;
/// Objects that one scrub reads. The goal returns the repository again while others are overdue.
const SCRUB_OBJECTS: i64 = 1_000;
/// A scrub starts no further object after this many bytes.
const SCRUB_BYTES: u64 = 8 << 30;
/// An attempt skips this many unreadable objects before it concludes that the store is down.
const MAX_STORE_ERRORS: usize = 10;

/// Compares the records with both stores, restores damaged objects and completes purges.
pub(crate) async fn reconcile_lfs(
    worker: &Worker,
    attempt: &Attempt,
    control: &CallControl,
) -> StepResult {
    wait_for_store(worker)?;
    let mut lfs = RepositoryLfs::load(worker, repository(attempt)?, control).await?;
    // A purge that the comparison discovers in the second store has not reached the first.
    let purging = lfs.select(|state| state == LfsState::Purging);
    let backup = async {
        let backup = open_if_enabled(worker, lfs.id, control, "comparing").await?;
        let Some(backup) = backup.map(|backup| backup.lfs()) else { return Ok(None) };
        let listing = lfs.compare(&backup).await?;
        Ok::<_, StepOutcome>(Some((backup, listing)))
    };
    // Losses are reported even while the backup store is unavailable.
    let backup = backup.await;
    let (live, in_live) = lfs.compare_live().await?;
    let backup = backup?;
    for (_, record) in &purging {
        lfs::record_states(lfs.db(), lfs.id, &[(record, LfsState::Purged)]).await?;
    }

    let mut errors = StoreErrors::default();
    let mut repaired = 0_usize;
    let mut lost = 0_usize;
    for (oid, record) in lfs.select(LfsState::is_damaged) {
        let live_copy = in_live.sizes.contains_key(&oid).then_some(&live);
        let backup_copy = backup.as_ref().filter(|(_, listing)| listing.sizes.contains_key(&oid));
        match lfs.repair(oid, live_copy, backup_copy.map(|(directory, _)| directory)).await {
            Ok(Some(object)) => {
                lfs::record_stored(lfs.db(), lfs.id, &record.oid, object.size).await?;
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
    lfs::record_comparison(lfs.db(), lfs.id).await?;
    let message = format!(
        "{} compared: {repaired} repaired, {lost} lost, {} purged",
        format_count(lfs.records.len(), "LFS object"),
        purging.len()
    );
    Ok(StepOutcome::Succeeded { message, bytes: 0 })
}

/// Reads the objects that were checked longest ago.
pub(crate) async fn scrub_lfs(
    worker: &Worker,
    attempt: &Attempt,
    control: &CallControl,
) -> StepResult {
    wait_for_store(worker)?;
    let id = repository(attempt)?;
    let live = live_directory(worker, id)?;
    let progress = progress_reporter(control, "reading LFS objects");
    let mut errors = StoreErrors::default();
    let mut bytes = 0;
    let mut checked = 0_usize;
    let mut damaged = 0_usize;
    for record in lfs::oldest(&worker.database, id, LfsState::Intact, SCRUB_OBJECTS).await? {
        if bytes >= SCRUB_BYTES {
            break;
        }
        let oid = parse_oid(&record)?;
        match live.check(oid, &progress).await {
            Ok(condition) => {
                let state = record_condition(worker, id, &record, condition).await?;
                bytes += record.size;
                checked += 1;
                damaged += usize::from(state.is_damaged());
            }
            Err(error) => errors.add(oid, &error)?,
        }
    }
    errors.finish()?;
    let message = format!("{} checked: {damaged} damaged", format_count(checked, "LFS object"));
    Ok(StepOutcome::Succeeded { message, bytes: i64::try_from(bytes).unwrap_or(i64::MAX) })
}

/// The records of one repository's LFS objects, kept current during an attempt.
pub(super) struct RepositoryLfs<'a> {
    worker: &'a Worker,
    id: RepositoryId,
    records: BTreeMap<LfsOid, LfsRecord>,
    progress: Arc<dyn Fn(u64) + Send + Sync>,
}

impl<'a> RepositoryLfs<'a> {
    pub(super) async fn load(
        worker: &'a Worker,
        id: RepositoryId,
        control: &CallControl,
    ) -> Result<Self, StepOutcome> {
        let progress = Arc::new(progress_reporter(control, "checking LFS objects"));
        let mut lfs = Self { worker, id, records: BTreeMap::new(), progress };
        lfs.reload().await?;
        Ok(lfs)
    }

    async fn reload(&mut self) -> Result<(), StepOutcome> {
        let mut after = String::new();
        loop {
            let page = lfs::page(self.db(), self.id, &after, PAGE_ROWS).await?;
            let Some(last) = page.last() else { return Ok(()) };
            after.clone_from(&last.oid);
            for record in page {
                self.records.insert(parse_oid(&record)?, record);
            }
        }
    }

    const fn db(&self) -> &'a Database {
        &self.worker.database
    }

    fn select(&self, wanted: impl Fn(LfsState) -> bool) -> Vec<(LfsOid, LfsRecord)> {
        let selected = self.records.iter().filter(|(_, record)| wanted(record.state));
        selected.map(|(oid, record)| (*oid, record.clone())).collect()
    }

    /// Returns the IDs of the objects whose state is `wanted`.
    pub(super) fn oids(&self, wanted: impl Fn(LfsState) -> bool) -> BTreeSet<LfsOid> {
        let selected = self.records.iter().filter(|(_, record)| wanted(record.state));
        selected.map(|(oid, _)| *oid).collect()
    }

    /// Records the objects and purges that only `directory` knows, and applies the recorded purges
    /// to it. Returns its previous content.
    pub(super) async fn compare(
        &mut self,
        directory: &LfsDirectory,
    ) -> Result<LfsListing, StepOutcome> {
        let listing = directory.list().await?;
        let known = self.oids(LfsState::is_purged);
        let purges: Vec<_> = listing.purged.difference(&known).map(LfsOid::to_string).collect();
        for oids in purges.chunks(ROWS_PER_TRANSACTION) {
            lfs::purge(self.db(), self.id, oids).await?;
        }
        let mut unknown = Vec::new();
        for (oid, size) in &listing.sizes {
            if !self.records.contains_key(oid) {
                unknown.push(LfsRecord::unchecked(oid.to_string(), *size));
            }
        }
        for records in unknown.chunks(ROWS_PER_TRANSACTION) {
            lfs::record_unchecked(self.db(), self.id, records).await?;
            (self.progress)(0);
        }
        if !purges.is_empty() || !unknown.is_empty() {
            self.reload().await?;
        }
        self.apply_purges(directory, &listing).await?;
        Ok(listing)
    }

    /// Deletes the purged objects from `directory`, whose content is `listing`.
    pub(super) async fn apply_purges(
        &self,
        directory: &LfsDirectory,
        listing: &LfsListing,
    ) -> Result<(), StoreError> {
        for oid in self.oids(LfsState::is_purged) {
            if listing.sizes.contains_key(&oid) || !listing.purged.contains(&oid) {
                directory.purge(oid).await?;
                (self.progress)(0);
            }
        }
        Ok(())
    }

    /// Like [`Self::compare`] for the LFS store, and records the objects that it has lost.
    pub(super) async fn compare_live(&mut self) -> Result<(LfsDirectory, LfsListing), StepOutcome> {
        let live = live_directory(self.worker, self.id)?;
        let listing = self.compare(&live).await?;
        let differs =
            |(oid, record): &(&LfsOid, &LfsRecord)| listing.sizes.get(*oid) != Some(&record.size);
        let suspects: Vec<_> = self.records.iter().filter(differs).map(|(oid, _)| *oid).collect();
        self.check(&live, &suspects).await?;
        Ok((live, listing))
    }

    /// Reads those of the `suspects` that are recorded as intact, and records their condition.
    pub(super) async fn check(
        &mut self,
        live: &LfsDirectory,
        suspects: &[LfsOid],
    ) -> Result<(), StepOutcome> {
        let mut errors = StoreErrors::default();
        let mut has_changed = false;
        for oid in suspects {
            let record = self.records.get(oid).filter(|record| record.state == LfsState::Intact);
            let Some(record) = record else { continue };
            match live.check(*oid, &*self.progress).await {
                Ok(condition) => {
                    record_condition(self.worker, self.id, record, condition).await?;
                    has_changed = true;
                }
                Err(error) => errors.add(*oid, &error)?,
            }
        }
        if has_changed {
            self.reload().await?;
        }
        errors.finish()
    }

    /// Makes the live copy intact, given the directories that list the object. Returns `None` if no
    /// copy is intact.
    async fn repair(
        &self,
        oid: LfsOid,
        live: Option<&LfsDirectory>,
        backup: Option<&LfsDirectory>,
    ) -> Result<Option<LfsObject>, StoreError> {
        // An operator may have put the object back.
        if let Some(live) = live
            && let LfsCondition::Intact(object) = live.check(oid, &*self.progress).await?
        {
            return Ok(Some(object));
        }
        let (Some(backup), Some(store)) = (backup, &self.worker.stores.lfs) else {
            return Ok(None);
        };
        let (object, body) = backup.download(oid).await?;
        let progress = Arc::clone(&self.progress);
        let body = body.inspect_ok(move |chunk| progress(chunk.len() as u64)).boxed();
        match store.upload(self.id, &object, body).await {
            Ok(()) => Ok(Some(object)),
            Err(StoreError::Mismatch(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Records the result of reading an object that `record` describes as intact.
async fn record_condition(
    worker: &Worker,
    id: RepositoryId,
    record: &LfsRecord,
    condition: LfsCondition,
) -> trued_db::Result<LfsState> {
    let state = match condition {
        // The recorded size came from a listing of a damaged copy.
        LfsCondition::Intact(object) if object.size != record.size => {
            lfs::record_stored(&worker.database, id, &record.oid, object.size).await?;
            return Ok(LfsState::Intact);
        }
        LfsCondition::Intact(_) => LfsState::Intact,
        LfsCondition::Missing => LfsState::Missing,
        LfsCondition::Corrupt => LfsState::Corrupt,
    };
    lfs::record_states(&worker.database, id, &[(record, state)]).await?;
    Ok(state)
}

/// The store errors of an attempt, so that one unreadable object does not hold up the others.
#[derive(Default)]
struct StoreErrors {
    first: Option<String>,
    count: usize,
}

impl StoreErrors {
    /// Fails once the store appears to be down.
    fn add(&mut self, oid: LfsOid, error: &StoreError) -> Result<(), StepOutcome> {
        self.first.get_or_insert_with(|| format!("LFS object {oid}: {error}"));
        self.count += 1;
        if self.count > MAX_STORE_ERRORS { self.finish() } else { Ok(()) }
    }

    /// Fails if there was any error.
    fn finish(&self) -> Result<(), StepOutcome> {
        self.first.as_deref().map_or(Ok(()), |message| Err(StepOutcome::failed(message)))
    }
}

impl From<StoreError> for StepOutcome {
    fn from(error: StoreError) -> Self {
        Self::failed(error.to_string())
    }
}

/// Postpones the attempt while the LFS store fails its probes, which has its own health code.
fn wait_for_store(worker: &Worker) -> Result<(), StepOutcome> {
    let Some(problem) = worker.stores.lfs.as_ref().and_then(LfsStore::problem) else {
        return Ok(());
    };
    Err(StepOutcome::Unavailable(format!("the LFS store is unavailable: {problem}")))
}

fn repository(attempt: &Attempt) -> Result<RepositoryId, StepOutcome> {
    let id = attempt.plan.repository_id;
    id.ok_or_else(|| StepOutcome::Stale("the plan has no repository".into()))
}

fn live_directory(worker: &Worker, id: RepositoryId) -> Result<LfsDirectory, StepOutcome> {
    let directory = worker.stores.lfs.as_ref().map(|store| store.directory(id));
    directory.ok_or_else(|| StepOutcome::failed(format!("set lfs.url on worker {}", worker.name)))
}

fn parse_oid(record: &LfsRecord) -> Result<LfsOid, StepOutcome> {
    let invalid = |error| StepOutcome::failed(format!("LFS object {:?}: {error}", record.oid));
    record.oid.parse().map_err(invalid)
}
