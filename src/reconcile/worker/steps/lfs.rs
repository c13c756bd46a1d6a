//! Compares the records of LFS objects with the stores, for the LFS and backup steps.
//!
//! Each object's result is recorded at once, so a preempted attempt loses little work. Only a
//! store's response counts as damage; an error leaves the record unchanged.

use super::progress::progress_reporter;
use crate::Worker;
use crate::outcome::StepOutcome;
use futures::{StreamExt as _, TryStreamExt as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trued_backup::RepositoryBackup;
use trued_db::Database;
use trued_db::storage::lfs::{self, LfsRecord, choice};
use trued_db::write_gate::permit_repair;
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_model::lfs::{LfsState, StoreChoice};
use trued_model::write_gate::{LfsWrite, Purge};
use trued_object_store::lfs::{
    LfsCondition, LfsDirectory, LfsListing, LfsObject, LfsOid, LfsStore,
};
use trued_object_store::{StoreError, tolerate_refusal};
use trued_replication::lfs::{LfsError, LiveStore};
use trued_rpc::CallControl;

/// Records that one statement reads.
const PAGE_ROWS: i64 = 10_000;
/// Records that one transaction writes. Pushes to the repository wait for it.
pub(super) const ROWS_PER_TRANSACTION: usize = 200;
/// An attempt skips this many unreadable objects before it concludes that the store is down.
const MAX_STORE_ERRORS: usize = 10;

/// The records of one repository's LFS objects, kept current during an attempt.
pub(super) struct RepositoryLfs<'a> {
    worker: &'a Worker,
    pub(super) id: RepositoryId,
    pub(super) records: BTreeMap<LfsOid, LfsRecord>,
    pub(super) progress: Arc<dyn Fn(u64) + Send + Sync>,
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

    pub(super) const fn db(&self) -> &'a Database {
        &self.worker.database
    }

    pub(super) fn select(&self, wanted: impl Fn(LfsState) -> bool) -> Vec<(LfsOid, LfsRecord)> {
        let selected = self.records.iter().filter(|(_, record)| wanted(record.state));
        selected.map(|(oid, record)| (*oid, record.clone())).collect()
    }

    /// Returns the IDs of the objects whose state is `wanted`.
    pub(super) fn oids(&self, wanted: impl Fn(LfsState) -> bool) -> BTreeSet<LfsOid> {
        let selected = self.records.iter().filter(|(_, record)| wanted(record.state));
        selected.map(|(oid, _)| *oid).collect()
    }

    /// Applies the recorded purges to the backup, and records the objects and purges that only the
    /// backup knows. Returns its content, including purged objects that it refuses to delete.
    pub(super) async fn compare_backup(
        &mut self,
        backup: &RepositoryBackup,
    ) -> Result<LfsListing, StepOutcome> {
        let purged = backup.purge_lfs(self.oids(LfsState::is_purged)).await?;
        let listing = backup.lfs().list().await?;
        // During a move, the former store may be the only one that has them.
        let is_replicated =
            matches!(choice::read(self.db()).await?, StoreChoice::Fileservers { .. });
        self.record_unknown(&listing.sizes, &purged, is_replicated).await?;
        Ok(listing)
    }

    /// Records the objects and purges that have no record yet. Returns whether there were any.
    pub(super) async fn record_unknown(
        &mut self,
        sizes: &BTreeMap<LfsOid, ByteSize>,
        purged: &BTreeSet<LfsOid>,
        is_replicated: bool,
    ) -> Result<bool, StepOutcome> {
        let known_purges = self.oids(LfsState::is_purged);
        let new_purges: Vec<_> = purged.difference(&known_purges).map(LfsOid::to_string).collect();
        for oids in new_purges.chunks(ROWS_PER_TRANSACTION) {
            lfs::purge(self.db(), permit_repair(Purge, self.id)?, oids).await?;
        }

        let mut unknown = Vec::new();
        for (oid, size) in sizes {
            if !self.records.contains_key(oid) {
                unknown.push(LfsRecord::unchecked(oid.to_string(), *size, is_replicated));
            }
        }
        for records in unknown.chunks(ROWS_PER_TRANSACTION) {
            lfs::record_unchecked(self.db(), self.id, records).await?;
            (self.progress)(0);
        }

        let has_changed = !new_purges.is_empty() || !unknown.is_empty();
        if has_changed {
            self.reload().await?;
        }
        Ok(has_changed)
    }

    /// Like [`Self::compare_backup`], for an external store.
    pub(super) async fn compare_external(
        &mut self,
        live: &LfsDirectory,
    ) -> Result<LfsListing, StepOutcome> {
        let listing = live.list().await?;
        // These markers are not signed, so they must not delete the backup of a known object.
        let mut purged = listing.purged.clone();
        purged.retain(|oid| !self.records.contains_key(oid));
        let is_replicated = false;
        self.record_unknown(&listing.sizes, &purged, is_replicated).await?;
        for oid in self.oids(LfsState::is_purged) {
            let deleted = if !listing.purged.contains(&oid) {
                live.purge(oid).await
            } else if listing.sizes.contains_key(&oid) {
                live.delete(oid).await
            } else {
                continue;
            };
            tolerate_refusal(deleted)?;
            (self.progress)(0);
        }
        Ok(listing)
    }

    /// Like [`Self::compare_external`], and records the objects that the store has lost.
    pub(super) async fn compare_live(
        &mut self,
        live: &LfsDirectory,
    ) -> Result<LfsListing, StepOutcome> {
        let listing = self.compare_external(live).await?;
        let differs =
            |(oid, record): &(&LfsOid, &LfsRecord)| listing.sizes.get(*oid) != Some(&record.size);
        let suspects: Vec<_> = self.records.iter().filter(differs).map(|(oid, _)| *oid).collect();
        self.check(live, &suspects).await?;
        Ok(listing)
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
    pub(super) async fn repair(
        &self,
        store: &LfsStore,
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
        let Some(backup) = backup else { return Ok(None) };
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
pub(super) async fn record_condition(
    worker: &Worker,
    id: RepositoryId,
    record: &LfsRecord,
    condition: LfsCondition,
) -> trued_db::Result<LfsState> {
    let state = match condition {
        // The recorded size came from a listing of a damaged copy.
        LfsCondition::Intact(object) if object.size != record.size => {
            let permit = permit_repair(LfsWrite::Repair, id)?;
            lfs::record_stored(&worker.database, permit, &record.oid, object.size).await?;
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
pub(super) struct StoreErrors {
    first: Option<String>,
    count: usize,
}

impl StoreErrors {
    /// Fails once the store appears to be down.
    pub(super) fn add(&mut self, oid: LfsOid, error: &StoreError) -> Result<(), StepOutcome> {
        self.first.get_or_insert_with(|| format!("LFS object {oid}: {error}"));
        self.count += 1;
        if self.count > MAX_STORE_ERRORS { self.finish() } else { Ok(()) }
    }

    /// Fails if there was any error.
    pub(super) fn finish(&self) -> Result<(), StepOutcome> {
        self.first.as_deref().map_or(Ok(()), |message| Err(StepOutcome::failed(message)))
    }
}

impl From<StoreError> for StepOutcome {
    fn from(error: StoreError) -> Self {
        Self::failed(error.to_string())
    }
}

impl From<LfsError> for StepOutcome {
    fn from(error: LfsError) -> Self {
        match error {
            LfsError::Off => Self::Stale(error.to_string()),
            // The heartbeat reports a wrong store, and another worker may have the right one.
            LfsError::WrongStore(_) | LfsError::Refused(_) => Self::Unavailable(error.to_string()),
            LfsError::Database(error) => error.into(),
            LfsError::Purged | LfsError::Store(_) => Self::failed(error.to_string()),
        }
    }
}

/// Returns where the objects are. Postpones the attempt while an external store fails its probes,
/// which has its own health code.
pub(super) async fn wait_for_store(worker: &Worker) -> Result<LiveStore, StepOutcome> {
    let store = live_store(worker).await?;
    if let LiveStore::External(external) = &store
        && let Some(problem) = external.problem()
    {
        return Err(StepOutcome::Unavailable(format!("the LFS store is unavailable: {problem}")));
    }
    Ok(store)
}

pub(super) async fn live_store(worker: &Worker) -> Result<LiveStore, LfsError> {
    LiveStore::load(&worker.database, worker.stores.lfs.as_ref()).await
}

pub(super) fn parse_oid(record: &LfsRecord) -> Result<LfsOid, StepOutcome> {
    let invalid = |error| StepOutcome::failed(format!("LFS object {:?}: {error}", record.oid));
    record.oid.parse().map_err(invalid)
}
