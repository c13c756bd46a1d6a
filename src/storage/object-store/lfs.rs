//! Git LFS objects, stored under `lfs/FLEET/REPOSITORY_ID/OID`.
//!
//! Each repository has its own keys, so knowing an object ID never gives access to its content.

mod directory;

pub use directory::{LfsCondition, LfsDirectory, LfsListing, LfsSource};
pub use trued_model::lfs::{LfsObject, LfsOid};

use crate::{Digest, Store, StoreError, StoreUrl, verify};
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_runtime::body::ByteStream;

/// The LFS objects of one fleet. Cheap to clone. For errors, see [`Store`].
#[derive(Debug, Clone)]
pub struct LfsStore {
    store: Store,
    fleet: String,
}

impl LfsStore {
    /// Uses the part of `store` that belongs to the fleet with this ID.
    pub fn new(store: Store, fleet: &str) -> Self {
        Self { store, fleet: fleet.to_owned() }
    }

    pub const fn url(&self) -> &StoreUrl {
        self.store.url()
    }

    /// See [`Store::problem`].
    pub fn problem(&self) -> Option<String> {
        self.store.problem()
    }

    /// Returns an object's size, or `None` if the repository does not have it.
    pub async fn size(
        &self,
        id: RepositoryId,
        oid: &LfsOid,
    ) -> Result<Option<ByteSize>, StoreError> {
        self.store.size(&self.key(id, oid)).await
    }

    /// Returns whether the store has a purge marker for the object, which the database may have
    /// forgotten.
    pub async fn is_purged(&self, id: RepositoryId, oid: &LfsOid) -> Result<bool, StoreError> {
        let marker = format!("{}{}", self.key(id, oid), directory::PURGED_SUFFIX);
        Ok(self.store.size(&marker).await?.is_some())
    }

    /// Adds an object to a repository.
    ///
    /// # Errors
    /// Returns [`StoreError::Mismatch`] and stores nothing if the hash or size of `body` is wrong.
    pub async fn upload(
        &self,
        id: RepositoryId,
        object: &LfsObject,
        body: ByteStream,
    ) -> Result<(), StoreError> {
        self.store.upload(&self.key(id, &object.oid), body, Some(object.digest())).await.map(drop)
    }

    /// Returns an object's total size and its content from `offset`. From offset 0, the
    /// stream fails before its end if the stored content is corrupt.
    ///
    /// # Errors
    /// Returns [`StoreError::NotFound`] if the repository does not have the object.
    pub async fn download(
        &self,
        id: RepositoryId,
        oid: &LfsOid,
        offset: u64,
    ) -> Result<(ByteSize, ByteStream), StoreError> {
        let (size, body) = self.store.download(&self.key(id, oid), offset).await?;
        let body = if offset == 0 { verify(body, Digest { sha256: *oid, size }) } else { body };
        Ok((size, body))
    }

    /// Gives a new repository an object of another, without verifying it. See [`Store::try_copy`].
    pub async fn try_copy(
        &self,
        from: RepositoryId,
        to: RepositoryId,
        oid: &LfsOid,
    ) -> Result<bool, StoreError> {
        self.store.try_copy(&self.key(from, oid), &self.key(to, oid)).await
    }

    /// Returns the objects of one repository.
    pub fn directory(&self, id: RepositoryId) -> LfsDirectory {
        LfsDirectory::new(self.store.clone(), self.prefix(id))
    }

    /// Deletes all objects of a repository, and returns their total size.
    /// After a failure, some may already be gone.
    pub async fn delete_repository(&self, id: RepositoryId) -> Result<ByteSize, StoreError> {
        self.store.delete_prefix(&self.prefix(id)).await
    }

    fn prefix(&self, id: RepositoryId) -> String {
        format!("lfs/{}/{}", self.fleet, id.0)
    }

    fn key(&self, id: RepositoryId, oid: &LfsOid) -> String {
        format!("{}/{oid}", self.prefix(id))
    }
}
