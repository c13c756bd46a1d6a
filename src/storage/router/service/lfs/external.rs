//! Looks up and reads objects in an external store, and records the damage that this reveals.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::io;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use trued_db::Database;
use trued_db::storage::lfs::{self, LfsRecord};
use trued_db::write_gate;
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_model::lfs::LfsState;
use trued_model::write_gate::LfsWrite;
use trued_object_store::StoreError;
use trued_object_store::lfs::{LfsCondition, LfsObject, LfsOid, LfsStore};
use trued_runtime::body::{ByteStream, with_idle_timeout};

use super::database_error;
use super::lookup::{Availability, Records, best_effort};
use crate::authorize::Access;
use crate::service::GitError;

/// Memory in bytes for one lookup, which may need a connection to the store.
const LOOKUP_MEMORY: usize = 32 * 1024;
/// Damaged objects that one batch records, which keeps its transaction short. This is the size of
/// the batches that git-lfs sends.
const MAX_REPORTS: usize = 100;
/// A download fails if the store sends nothing for this long.
const STORE_IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long an upload batch reads the objects that it is about to decline. git-lfs gives up after
/// 30 seconds of silence.
const CHECK_TIME: Duration = Duration::from_secs(10);

/// One repository's objects in the external store.
#[derive(Clone)]
pub(super) struct ExternalObjects {
    pub(super) db: Database,
    pub(super) store: LfsStore,
    pub(super) id: RepositoryId,
}

/// What a lookup found in the store.
struct Lookup {
    object: LfsObject,
    availability: Availability,
    discovery: Option<Discovery>,
}

/// Something about an object that its record does not say.
enum Discovery {
    Damage(LfsState),
    /// The copy of this size is intact, but was recorded as damaged or not at all.
    Intact(ByteSize),
    /// The copy of this size needs a scrub.
    Unchecked(ByteSize),
}

impl ExternalObjects {
    /// Looks up the objects of a batch. For an upload, also reads the stored copies, so that the
    /// client replaces corrupt ones. Those that take too long are left to a scrub.
    pub(super) async fn look_up(
        &self,
        objects: Vec<LfsObject>,
        access: Access,
        records: &Records,
    ) -> Result<Vec<(LfsObject, Availability)>, GitError> {
        let check_until = (access == Access::Write).then(|| Instant::now() + CHECK_TIME);
        let lookups = stream::iter(objects).map(|object: LfsObject| async move {
            self.look_up_one(object, records.get(&object.oid), check_until).await
        });
        let lookups: Vec<Lookup> =
            lookups.buffered(concurrent_lookups(access)).try_collect().await?;

        let recording = self.record_discoveries(&lookups, records);
        match access {
            Access::Read => best_effort(recording).await.unwrap_or_default(),
            // The client is about to rely on objects that may have no record yet.
            Access::Write | Access::Admin => {
                recording.await.map_err(|error| database_error(self.id, &error))?;
            }
        }
        Ok(lookups.into_iter().map(|lookup| (lookup.object, lookup.availability)).collect())
    }

    async fn look_up_one(
        &self,
        object: LfsObject,
        record: Option<&LfsRecord>,
        check_until: Option<Instant>,
    ) -> Result<Lookup, StoreError> {
        let found = |availability, discovery| Ok(Lookup { object, availability, discovery });
        let damaged = |state| found(Availability::Damaged, Some(Discovery::Damage(state)));

        let size = self.store.size(self.id, &object.oid).await?;
        // A purge deletes the copy, so a recorded object that is still stored is not purged.
        let is_live = size.is_some() && record.is_some_and(|record| !record.state.is_purged());
        if !is_live && self.is_purged(&object.oid, record).await? {
            return found(Availability::Purged, None);
        }
        let Some(size) = size else {
            return match record {
                Some(_) => damaged(LfsState::Missing),
                None => found(Availability::Absent, None),
            };
        };

        let stored = Availability::Stored(size);
        let Some(deadline) = check_until else {
            // A size that matches the record means that the client is wrong, not the copy.
            if size != object.size && record.is_some_and(|record| record.size != size) {
                return damaged(LfsState::Corrupt);
            }
            return found(stored, None);
        };

        let is_trusted = record.is_some_and(|record| record.state == LfsState::Intact);
        let directory = self.store.directory(self.id);
        let check = async {
            // `timeout_at` would start the request even after the deadline.
            if Instant::now() >= deadline {
                return None;
            }
            timeout_at(deadline, directory.check(object.oid, &|_| ())).await.ok()
        };
        match check.await {
            Some(Ok(LfsCondition::Intact(_))) if is_trusted => found(stored, None),
            Some(Ok(LfsCondition::Intact(_))) => found(stored, Some(Discovery::Intact(size))),
            Some(Ok(LfsCondition::Missing)) => damaged(LfsState::Missing),
            Some(Ok(LfsCondition::Corrupt)) => damaged(LfsState::Corrupt),
            // An upload also replaces a copy that the disk cannot read.
            Some(Err(_)) => found(Availability::Damaged, None),
            // The copy was not read in time. If there is any doubt, the client uploads it again.
            None if size != object.size || (record.is_some() && !is_trusted) => {
                found(Availability::Damaged, None)
            }
            None => found(stored, Some(Discovery::Unchecked(size))),
        }
    }

    async fn record_discoveries(
        &self,
        lookups: &[Lookup],
        records: &Records,
    ) -> trued_db::Result<()> {
        let mut damage = Vec::new();
        let mut unchecked = Vec::new();
        for Lookup { object, discovery, .. } in lookups {
            let record = records.get(&object.oid).filter(|record| record.state == LfsState::Intact);
            match *discovery {
                Some(Discovery::Damage(state)) => {
                    if let Some(record) = record {
                        damage.push((record, state));
                    }
                }
                Some(Discovery::Intact(size)) => {
                    // The store already has the object, so the client adds nothing.
                    let permit = write_gate::permit_repair(LfsWrite::Repair, self.id)?;
                    lfs::record_stored(&self.db, permit, &object.oid.to_string(), size).await?;
                }
                Some(Discovery::Unchecked(size)) => {
                    unchecked.push(LfsRecord::unchecked(object.oid.to_string(), size, false));
                }
                None => {}
            }
        }

        damage.truncate(MAX_REPORTS);
        if !damage.is_empty() {
            lfs::record_states(&self.db, self.id, &damage).await?;
        }
        if !unchecked.is_empty() {
            lfs::record_unchecked(&self.db, self.id, &unchecked).await?;
        }
        Ok(())
    }

    /// Streams an object from `offset`.
    pub(super) async fn download(
        self,
        object: LfsObject,
        offset: u64,
        record: Option<LfsRecord>,
    ) -> Result<ByteStream, GitError> {
        let (size, body) = match self.store.download(self.id, &object.oid, offset).await {
            Err(StoreError::NotFound(_)) => {
                self.report(record.as_ref(), LfsState::Missing).await;
                return Err(GitError::NotFound);
            }
            result => result?,
        };
        if size != object.size {
            let record = record.filter(|record| record.size != size);
            self.report(record.as_ref(), LfsState::Corrupt).await;
            return Err(GitError::NotFound);
        }

        let body = body.or_else(move |error| {
            let objects = self.clone();
            let record = record.clone();
            async move {
                let error = StoreError::from(error);
                if matches!(error, StoreError::Mismatch(_)) {
                    objects.report(record.as_ref(), LfsState::Corrupt).await;
                }
                Err(io::Error::other(error))
            }
        });
        Ok(with_idle_timeout(body, STORE_IDLE_TIMEOUT))
    }

    /// Also asks the store, because the database may be down or may have forgotten the purge.
    pub(super) async fn is_purged(
        &self,
        oid: &LfsOid,
        record: Option<&LfsRecord>,
    ) -> Result<bool, StoreError> {
        if record.is_some_and(|record| record.state.is_purged()) {
            return Ok(true);
        }
        self.store.is_purged(self.id, oid).await
    }

    /// Records the damage of an object that `record` describes as intact.
    async fn report(&self, record: Option<&LfsRecord>, state: LfsState) {
        if let Some(record) = record.filter(|record| record.state == LfsState::Intact) {
            best_effort(lfs::record_states(&self.db, self.id, &[(record, state)])).await;
        }
    }
}

/// Returns the most bytes that the store's part of a lookup buffers for `count` objects.
pub(super) fn lookup_memory(store: &LfsStore, count: usize, access: Access) -> usize {
    let content = match access {
        Access::Read => 0,
        Access::Write | Access::Admin => store.url().download_memory(ByteSize::new(u64::MAX)),
    };
    count.min(concurrent_lookups(access)) * (LOOKUP_MEMORY + content)
}

/// Returns the concurrent store requests of one batch. Those of an upload also read content.
const fn concurrent_lookups(access: Access) -> usize {
    match access {
        Access::Read => 16,
        Access::Write | Access::Admin => 4,
    }
}
