//! Gives a fork the LFS objects of its source that its history refers to, and no others.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use trued_db::storage::lfs;
use trued_db::storage::repositories::forking::ForkReplica;
use trued_model::client::Client;
use trued_model::fleet::Fileserver;
use trued_model::id::RepositoryId;
use trued_model::lfs::LfsState;
use trued_model::refusal::Refusal;
use trued_model::wire::calls;
use trued_object_store::StoreError;
use trued_object_store::lfs::{LfsListing, LfsObject, LfsOid, LfsStore};
use trued_runtime::memory::{MemoryBudget, Reservation};
use trued_runtime::telemetry::with_causes;

use super::ForkError;
use crate::creation::RepositoryCreator;

/// The most LFS objects that a source may have. One transaction records those of the fork.
const MAX_OBJECTS: usize = 250_000;
/// Records per query.
const PAGE_SIZE: u16 = 5_000;
/// Bytes of memory per object: its ID in two lists, a request and a response.
const OBJECT_MEMORY: usize = 400;
const CONCURRENT_COPIES: usize = 4;
/// How long a streamed copy waits for its buffers.
const MEMORY_WAIT: Duration = Duration::from_mins(1);

/// The objects that the store now has for the fork.
#[derive(Default)]
pub(super) struct CopiedObjects {
    pub(super) oids: Vec<String>,
    _memory: Option<Reservation>,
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
    pub(super) store: Option<&'a LfsStore>,
    pub(super) source: RepositoryId,
    pub(super) fork: RepositoryId,
    /// What the store already has for an interrupted fork.
    pub(super) existing: &'a LfsListing,
}

impl LfsCopy<'_> {
    pub(super) async fn run(
        &self,
        replicas: &[ForkReplica],
        fleet: &[Fileserver],
    ) -> Result<CopiedObjects, ForkError> {
        let mut memory = self.memory.account(self.client).empty();
        let stored = self.list_lfs_objects(&mut memory).await?;
        let reached = self.find_pointers(stored, replicas, fleet).await?;

        let copies = stream::iter(reached).map(|oid| self.copy_lfs_object(oid));
        let copies = copies.buffer_unordered(CONCURRENT_COPIES).boxed();
        let results: Vec<Option<String>> = copies.try_collect().await?;
        Ok(CopiedObjects { oids: results.into_iter().flatten().collect(), _memory: Some(memory) })
    }

    /// Lists the source's objects. Those that await a repair are included, so that the fork fails
    /// instead of lacking them for good.
    async fn list_lfs_objects(&self, memory: &mut Reservation) -> Result<Vec<String>, ForkError> {
        let db = &self.creator.database;
        let mut oids = Vec::new();
        let mut after = String::new();
        loop {
            let page = lfs::page(db, self.source, &after, PAGE_SIZE.into()).await?;
            let Some(last) = page.last() else { return Ok(oids) };
            after.clone_from(&last.oid);
            memory.grow(page.len() * OBJECT_MEMORY)?;
            for record in page {
                if !record.state.is_purged() && record.state != LfsState::Lost {
                    oids.push(record.oid);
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
    async fn copy_lfs_object(&self, text: String) -> Result<Option<String>, ForkError> {
        let source = self.source;
        let store = self.store.ok_or_else(|| {
            let reason = "the source has LFS objects, but lfs.url is not set: tell an operator";
            ForkError::Refused(Refusal::unavailable(reason.to_owned()))
        })?;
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
