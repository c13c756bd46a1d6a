//! Gives a fork the LFS objects of its source that its history refers to, and no others.

mod replicated;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use trued_db::Database;
use trued_db::storage::lfs::{self, copies};
use trued_db::storage::repositories::forking::ForkReplica;
use trued_model::ByteSize;
use trued_model::client::Client;
use trued_model::fleet::Fileserver;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::lfs::LfsState;
use trued_model::refusal::Refusal;
use trued_model::wire::calls;
use trued_object_store::StoreError;
use trued_object_store::lfs::{LfsListing, LfsObject, LfsOid, LfsStore};
use trued_runtime::memory::{MemoryBudget, Reservation};
use trued_runtime::telemetry::with_causes;

use super::ForkError;
use crate::creation::RepositoryCreator;
use crate::lfs::{LfsError, LiveStore};

/// The most LFS objects that a source may have. One transaction records those of the fork.
const MAX_OBJECTS: usize = 250_000;
/// Records per query.
const PAGE_SIZE: u16 = 5_000;
/// Bytes of memory per object: its ID in two lists, a request and a response.
const OBJECT_MEMORY: usize = 400;
const CONCURRENT_COPIES: usize = 4;
/// How long a streamed copy waits for its buffers.
const MEMORY_WAIT: Duration = Duration::from_mins(1);

/// The objects that the fork now has.
#[derive(Default)]
pub(super) struct CopiedObjects {
    pub(super) oids: Vec<String>,
    /// Whether they are with the replicas, and not in an external store.
    pub(super) is_replicated: bool,
    /// What each replica has missed. A quorum has every object.
    missed: BTreeMap<FileserverId, Vec<LfsOid>>,
    _memory: Option<Reservation>,
}

impl CopiedObjects {
    /// Has the goals complete the replicas of a fork that is now visible. If this fails, the next
    /// comparison finds the same gaps.
    pub(super) async fn record_missed(&self, db: &Database, fork: RepositoryId) {
        for (fileserver, oids) in &self.missed {
            if let Err(error) = copies::record_missing(db, fork, *fileserver, oids).await {
                tracing::warn!(error = with_causes(&error), "cannot record missing LFS copies");
            }
        }
    }
}

impl From<LfsError> for ForkError {
    fn from(error: LfsError) -> Self {
        match error {
            LfsError::Refused(refusal) => refusal.into(),
            LfsError::Store(error) => error.into(),
            LfsError::Database(error) => error.into(),
            LfsError::Off | LfsError::WrongStore(_) | LfsError::Purged => {
                tracing::warn!(%error, "cannot copy the LFS objects of a fork");
                let reason =
                    "the source has LFS objects, but their store is not set up: tell an operator";
                Refusal::unavailable(reason).into()
            }
        }
    }
}

impl From<StoreError> for ForkError {
    fn from(error: StoreError) -> Self {
        tracing::warn!(%error, "cannot copy an LFS object for a fork");
        Refusal::unavailable("the LFS objects cannot be copied: try again").into()
    }
}

pub(super) struct LfsCopy<'a> {
    pub(super) creator: &'a RepositoryCreator,
    pub(super) memory: &'a MemoryBudget,
    pub(super) client: &'a Client,
    /// The store that `lfs.url` names.
    pub(super) store: Option<&'a LfsStore>,
    pub(super) source: RepositoryId,
    pub(super) fork: RepositoryId,
    /// What an external store already has for an interrupted fork.
    pub(super) existing: &'a LfsListing,
}

impl LfsCopy<'_> {
    pub(super) async fn run(
        &self,
        replicas: &[ForkReplica],
        fleet: &[Fileserver],
    ) -> Result<CopiedObjects, ForkError> {
        let mut memory = self.memory.account(self.client).empty();
        let sizes = self.list_lfs_objects(&mut memory).await?;
        let stored = sizes.keys().map(LfsOid::to_string).collect();
        let mut reached = self.find_pointers(stored, replicas, fleet).await?;
        // The replica's answer may name anything.
        reached.retain(|oid| oid.parse().is_ok_and(|oid: LfsOid| sizes.contains_key(&oid)));
        let mut copied = CopiedObjects { _memory: Some(memory), ..CopiedObjects::default() };
        if reached.is_empty() {
            return Ok(copied);
        }

        match LiveStore::load(&self.creator.database, self.store).await? {
            LiveStore::External(store) => {
                let tasks = stream::iter(reached).map(|oid| self.copy_lfs_object(&store, oid));
                let tasks = tasks.buffer_unordered(CONCURRENT_COPIES).boxed();
                let results: Vec<Option<String>> = tasks.try_collect().await?;
                copied.oids = results.into_iter().flatten().collect();
            }
            store @ LiveStore::Fileservers { .. } => {
                let oids: Vec<_> = reached.iter().filter_map(|oid| oid.parse().ok()).collect();
                copied.missed =
                    self.copy_to_replicas(&store, sizes, &oids, replicas, fleet).await?;
                copied.oids = reached;
                copied.is_replicated = true;
            }
        }
        Ok(copied)
    }

    /// Lists the source's objects. Those that await a repair are included, so that the fork fails
    /// instead of lacking them for good.
    async fn list_lfs_objects(
        &self,
        memory: &mut Reservation,
    ) -> Result<BTreeMap<LfsOid, ByteSize>, ForkError> {
        let db = &self.creator.database;
        let mut oids = BTreeMap::new();
        let mut after = String::new();
        loop {
            let page = lfs::page(db, self.source, &after, PAGE_SIZE.into()).await?;
            let Some(last) = page.last() else { return Ok(oids) };
            after.clone_from(&last.oid);
            memory.grow(page.len() * OBJECT_MEMORY)?;
            for record in page {
                if !record.state.is_purged() && record.state != LfsState::Lost {
                    oids.insert(record.oid.parse().map_err(Refusal::unavailable)?, record.size);
                }
            }
            if oids.len() > MAX_OBJECTS {
                return Err(ForkError::Refused(Refusal::invalid(format!(
                    "cannot fork a repository with more than {MAX_OBJECTS} LFS objects"
                ))));
            }
        }
    }

    /// Returns those of `oids` that the fork refers to, according to one of its replicas.
    async fn find_pointers(
        &self,
        oids: Vec<String>,
        replicas: &[ForkReplica],
        fleet: &[Fileserver],
    ) -> Result<Vec<String>, ForkError> {
        if oids.is_empty() {
            return Ok(oids);
        }
        for fileserver in fleet {
            if !replicas.iter().any(|replica| replica.fileserver == fileserver.id) {
                continue;
            }
            let agent = fileserver.endpoint();
            match self.creator.agents.call(calls::FindLfsPointers, &agent, self.fork, &oids).await {
                Ok(reached) => return Ok(reached),
                Err(error) => {
                    tracing::warn!(
                        error = with_causes(&error),
                        fileserver.name = agent.name,
                        "cannot find LFS pointers"
                    );
                }
            }
        }
        Err(ForkError::Refused(Refusal::unavailable(
            "cannot find the fork's LFS objects: try again",
        )))
    }

    /// Returns the ID again, or `None` if the store shows a purge that the database has forgotten.
    async fn copy_lfs_object(
        &self,
        store: &LfsStore,
        text: String,
    ) -> Result<Option<String>, ForkError> {
        let source = self.source;
        let oid: LfsOid = text.parse().map_err(Refusal::unavailable)?;
        if self.existing.purged.contains(&oid) || store.is_purged(source, &oid).await? {
            return Ok(None);
        }
        let is_stored = self.existing.sizes.contains_key(&oid);
        if !is_stored && !store.try_copy(source, self.fork, &oid).await? {
            self.stream_lfs_object(store, oid).await?;
        }
        Ok(Some(text))
    }

    async fn stream_lfs_object(&self, store: &LfsStore, oid: LfsOid) -> Result<(), ForkError> {
        let source = self.source;
        let size = store.size(source, &oid).await?;
        let size = size.ok_or_else(|| StoreError::NotFound(oid.to_string()))?;
        let needed = store.url().download_memory(size) + store.url().upload_memory(size);
        let _memory = self.memory.reserve_within(self.client, needed, MEMORY_WAIT).await?;
        let (_, body) = store.download(source, &oid, 0).await?;
        Ok(store.upload(self.fork, &LfsObject { oid, size }, body).await?)
    }
}
