//! One repository's LFS objects in the LFS store or in a backup, which have the same layout.
//!
//! The key `OID` holds an object's content. The empty `OID.purged` replaces it when an operator
//! purges the object, so that the purge outlasts the database. Anyone who can write to the store
//! can forge that marker, so a backup has a signed list instead.

use super::{LfsObject, LfsOid};
use crate::{Connection, Digest, Store, StoreError, verify};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use trued_model::{ByteSize, Timestamp};
use trued_runtime::body::ByteStream;

pub(super) const PURGED_SUFFIX: &str = ".purged";

/// The LFS objects below one key prefix. For errors, see [`Store`].
#[derive(Debug, Clone)]
pub struct LfsDirectory {
    store: Store,
    prefix: String,
}

/// The content of an [`LfsDirectory`].
#[derive(Debug, Default)]
pub struct LfsListing {
    /// The stored size of each object. No content has been checked.
    pub sizes: BTreeMap<LfsOid, ByteSize>,
    /// The purged objects. After an interrupted purge, one may also be in `sizes`.
    pub purged: BTreeSet<LfsOid>,
}

/// The result of reading an object to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LfsCondition {
    /// The content matches the ID.
    Intact(LfsObject),
    /// The store responded that it has no such object.
    Missing,
    /// The content does not match the ID.
    Corrupt,
}

/// Where one repository's objects can be read.
pub trait LfsSource: std::fmt::Debug + Send + Sync {
    /// Like [`LfsDirectory::download`].
    fn open(&self, oid: LfsOid) -> BoxFuture<'_, Result<(LfsObject, ByteStream), StoreError>>;
}

impl LfsSource for LfsDirectory {
    fn open(&self, oid: LfsOid) -> BoxFuture<'_, Result<(LfsObject, ByteStream), StoreError>> {
        Box::pin(self.download(oid))
    }
}

impl LfsDirectory {
    /// Addresses the objects below `prefix` without contacting the store.
    pub const fn new(store: Store, prefix: String) -> Self {
        Self { store, prefix }
    }

    /// Lists the objects and the purge markers.
    pub async fn list(&self) -> Result<LfsListing, StoreError> {
        let mut listing = LfsListing::default();
        let mut entries = self.store.list(&self.prefix);
        while let Some(entry) = entries.try_next().await? {
            let name = entry.key.rsplit('/').next().unwrap_or_default();
            if let Ok(oid) = name.parse() {
                listing.sizes.insert(oid, entry.size);
            } else if let Some(Ok(oid)) = name.strip_suffix(PURGED_SUFFIX).map(str::parse) {
                listing.purged.insert(oid);
            }
        }
        Ok(listing)
    }

    /// Deletes the partial uploads of killed writers. A bucket does this by a lifecycle rule.
    pub async fn delete_abandoned_uploads(&self, now: Timestamp) -> Result<(), StoreError> {
        if let Connection::Directory(directory) = self.store.connect().await? {
            directory.delete_abandoned(&self.prefix, now).await?;
        }
        Ok(())
    }

    /// Streams an object. The stream fails before its end if the content is corrupt.
    ///
    /// # Errors
    /// Returns [`StoreError::NotFound`] if the object does not exist.
    pub async fn download(&self, oid: LfsOid) -> Result<(LfsObject, ByteStream), StoreError> {
        let (size, body) = self.store.download(&self.key(oid), 0).await?;
        Ok((LfsObject { oid, size }, verify(body, Digest { sha256: oid, size })))
    }

    /// Reads an object to its end, and calls `progress` with the length of each chunk.
    ///
    /// # Errors
    /// Fails if the store is unavailable. The object's condition is then unknown.
    pub async fn check(
        &self,
        oid: LfsOid,
        progress: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<LfsCondition, StoreError> {
        let read = async {
            let (object, mut body) = self.download(oid).await?;
            while let Some(chunk) = body.try_next().await? {
                progress(chunk.len() as u64);
            }
            Ok(object)
        };
        let result = read.await;
        // An empty or missing object has no chunks, but counts as progress too.
        progress(0);
        match result {
            Ok(object) => Ok(LfsCondition::Intact(object)),
            Err(StoreError::NotFound(_)) => Ok(LfsCondition::Missing),
            Err(StoreError::Mismatch(_)) => Ok(LfsCondition::Corrupt),
            Err(error) => Err(error),
        }
    }

    /// Replaces an object with a purge marker. Idempotent.
    pub async fn purge(&self, oid: LfsOid) -> Result<(), StoreError> {
        let key = self.key(oid);
        // The marker comes first, so that the deletion never looks like a loss.
        self.store.put(&format!("{key}{PURGED_SUFFIX}"), Bytes::new()).await?;
        self.delete(oid).await
    }

    /// Deletes an object whose purge is recorded already.
    pub async fn delete(&self, oid: LfsOid) -> Result<(), StoreError> {
        self.store.delete(&self.key(oid)).await
    }

    /// Completes a purge. See [`Store::delete_old_versions`].
    pub async fn delete_old_versions(
        &self,
        oid: LfsOid,
        progress: &(dyn Fn() + Send + Sync),
    ) -> Result<(), StoreError> {
        self.store.delete_old_versions(&self.key(oid), progress).await
    }

    fn key(&self, oid: LfsOid) -> String {
        format!("{}/{oid}", self.prefix)
    }
}
