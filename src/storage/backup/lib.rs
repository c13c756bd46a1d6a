//! The backup format. A store alone is enough to find, verify and restore a repository.
//!
//! A *point* is the state of one repository at one time. A *chain* is a full point followed by
//! incremental ones, each of which names its parent. The keys are:
//!
//! ```text
//! backups/FLEET/ID/points/CHAIN/TIME-vVERSION.pack      objects that the parent lacks, if any
//! backups/FLEET/ID/points/CHAIN/TIME-vVERSION.refs      HEAD and all refs
//! backups/FLEET/ID/points/CHAIN/TIME-vVERSION.manifest  written last; completes the point
//! backups/FLEET/ID/lfs/OID                              shared by the repository's chains
//! backups/FLEET/ID/lfs/OID.purged                       replaces an object that was purged
//! backups/FLEET/ID/removed                              exists while the repository is removed
//! backup-names/SHA256_OF_NAME/FLEET/ID                  finds repositories by name
//! ```
//!
//! The backup may have the last copy of an LFS object, so only a purge or the end of the repository
//! deletes one. Every point lists all stored objects, whatever the live store has.
//!
//! At most one process may write to or delete from a repository's backup at a time.

mod assemble;
mod expire;
mod manifest;
#[cfg(test)]
mod tests;
mod write;

pub use assemble::PointLfs;
pub use manifest::{Manifest, PointId, RepositoryInfo};
pub use write::NewPoint;

use futures::{StreamExt as _, TryStreamExt as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trued_git::refs::RefSnapshot;
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_object_store::lfs::{LfsDirectory, LfsObject, LfsOid};
use trued_object_store::{Digest, Store, StoreError, verify};
use trued_runtime::body::ByteStream;

/// Limits the size of a manifest or a ref list. Allows several million refs or LFS objects.
const MAX_METADATA_SIZE: ByteSize = ByteSize::mib(512);

/// Why a backup operation failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// Stored data is missing or wrong. Retrying cannot help, and later points of the chain that
    /// need the data are unusable too.
    #[error("backup point {point} is corrupt: {reason}")]
    Corrupt {
        /// The point that the data belongs to.
        point: PointId,
        /// Names the object and the fault.
        reason: String,
    },
    /// A store or a source stream failed. This says nothing about the backup.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Git, the local disk or the live LFS store failed. This says nothing about the backup.
    #[error("{0}")]
    Local(String),
}

impl BackupError {
    /// Classifies an error from reading `key`, which `point` needs.
    fn reading(point: PointId, key: &str, error: StoreError) -> Self {
        match error {
            StoreError::NotFound(_) => Self::Corrupt { point, reason: format!("{key} is missing") },
            StoreError::Mismatch(why) => Self::Corrupt { point, reason: format!("{key}: {why}") },
            other => Self::Store(other),
        }
    }
}

/// A point in a listing. Its content has not been checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListedPoint {
    pub id: PointId,
    /// Whether it has a manifest. Otherwise it is still being written or was abandoned.
    pub complete: bool,
    /// Excludes LFS objects.
    pub bytes: ByteSize,
}

/// Returns the IDs of the fleets that have backups in `store`.
pub async fn fleets(store: &Store) -> Result<Vec<String>, BackupError> {
    Ok(store.subdirectories("backups").await?)
}

/// Returns the sorted IDs of a fleet's repositories that have backups in `store`.
pub async fn repositories(store: &Store, fleet: &str) -> Result<Vec<RepositoryId>, BackupError> {
    let names = store.subdirectories(&format!("backups/{fleet}")).await?;
    let mut ids: Vec<_> = names.iter().filter_map(|id| id.parse().ok().map(RepositoryId)).collect();
    ids.sort_unstable();
    Ok(ids)
}

/// Returns the IDs of a fleet's repositories in the name index. Each has had a complete point that
/// has not expired.
pub async fn indexed(store: &Store, fleet: &str) -> Result<BTreeSet<RepositoryId>, BackupError> {
    let mut entries = store.list("backup-names");
    let mut ids = BTreeSet::new();
    while let Some(entry) = entries.try_next().await? {
        if let Some((owner, id)) = parse_name_key(&entry.key)
            && owner == fleet
        {
            ids.insert(id);
        }
    }
    Ok(ids)
}

/// Returns the repositories of all fleets that were backed up under `name`. Some may have another
/// name now, or no points left.
pub async fn find(store: &Store, name: &str) -> Result<Vec<RepositoryBackup>, BackupError> {
    let mut keys: Vec<String> =
        store.list(&name_prefix(name)).map_ok(|object| object.key).try_collect().await?;
    keys.sort();
    let entries = keys.iter().filter_map(|key| parse_name_key(key));
    Ok(entries.map(|(fleet, id)| RepositoryBackup::new(store.clone(), fleet, id)).collect())
}

/// Returns the fleet and the ID at the end of a key in the name index.
fn parse_name_key(key: &str) -> Option<(&str, RepositoryId)> {
    let mut segments = key.rsplit('/');
    let id = RepositoryId(segments.next()?.parse().ok()?);
    Some((segments.next()?, id))
}

fn name_prefix(name: &str) -> String {
    format!("backup-names/{}", Digest::of(name.as_bytes()).sha256)
}

/// All backups of one repository. Cheap to clone.
#[derive(Clone)]
pub struct RepositoryBackup {
    store: Store,
    /// ID of the fleet that wrote the backups.
    pub fleet: String,
    /// The repository's ID in that fleet.
    pub id: RepositoryId,
    progress: Arc<dyn Fn(u64) + Send + Sync>,
}

impl RepositoryBackup {
    /// Addresses a repository's backups without contacting the store.
    pub fn new(store: Store, fleet: &str, id: RepositoryId) -> Self {
        Self { store, fleet: fleet.to_owned(), id, progress: Arc::new(|_| ()) }
    }

    /// Calls `progress` whenever an operation advances, with the bytes transferred since the
    /// previous call. The number is 0 for other work, such as a deletion or git using the CPU.
    pub fn with_progress(self, progress: impl Fn(u64) + Send + Sync + 'static) -> Self {
        Self { progress: Arc::new(progress), ..self }
    }

    /// Lists the points of all chains, oldest first.
    pub async fn points(&self) -> Result<Vec<ListedPoint>, BackupError> {
        let prefix = self.key("points");
        let mut objects = self.store.list(&prefix);
        let mut points = BTreeMap::new();
        while let Some(object) = objects.try_next().await? {
            let file = object.key.get(prefix.len() + 1..).and_then(|file| file.split_once('.'));
            let Some((id, kind)) = file else { continue };
            let Ok(id) = id.parse::<PointId>() else { continue };
            let point = points.entry(id).or_insert(ListedPoint {
                id,
                complete: false,
                bytes: ByteSize::ZERO,
            });
            point.complete |= kind == "manifest";
            point.bytes += object.size;
        }
        Ok(points.into_values().collect())
    }

    /// Reads and checks a point's manifest.
    ///
    /// # Errors
    /// Returns [`BackupError::Corrupt`] if it is missing, damaged or belongs to another key.
    pub async fn manifest(&self, point: PointId) -> Result<Manifest, BackupError> {
        let key = self.point_key(point, "manifest");
        let stored = self.store.read(&key, MAX_METADATA_SIZE).await;
        (self.progress)(0);

        let reading_error = |error| BackupError::reading(point, &key, error);
        let manifest = stored.and_then(|bytes| Manifest::decode(&bytes)).map_err(reading_error)?;
        if manifest.fleet != self.fleet || manifest.repository != self.id || manifest.id != point {
            let mismatch = StoreError::Mismatch("it describes another point".to_owned());
            return Err(reading_error(mismatch));
        }
        Ok(manifest)
    }

    /// Reads the manifests that `point` needs, from the chain's full point up to its own.
    ///
    /// # Errors
    /// Returns [`BackupError::Corrupt`] if one is missing or damaged.
    pub async fn ancestry(&self, point: PointId) -> Result<Vec<Manifest>, BackupError> {
        let mut manifests = Vec::new();
        let mut next = Some(point);
        while let Some(point) = next {
            let manifest = self.manifest(point).await?;
            next = manifest.parent;
            manifests.push(manifest);
        }
        manifests.reverse();
        Ok(manifests)
    }

    /// Reads and checks a point's HEAD and refs.
    ///
    /// # Errors
    /// Returns [`BackupError::Corrupt`] if the list is missing or damaged.
    pub async fn refs(&self, manifest: &Manifest) -> Result<RefSnapshot, BackupError> {
        let key = self.point_key(manifest.id, "refs");
        let refs = self.store.read(&key, MAX_METADATA_SIZE).await.and_then(|text| {
            if Digest::of(&text) != manifest.refs {
                return Err(StoreError::Mismatch("its hash differs from the manifest".to_owned()));
            }
            RefSnapshot::parse(&text, manifest.info.object_format)
                .map_err(|error| StoreError::Mismatch(error.to_string()))
        });
        refs.map_err(|error| BackupError::reading(manifest.id, &key, error))
    }

    /// Returns the LFS objects that all chains share.
    pub fn lfs(&self) -> LfsDirectory {
        LfsDirectory::new(self.store.clone(), self.key("lfs"))
    }

    /// Streams an LFS object. The stream fails before its end if the content is corrupt.
    pub async fn lfs_object(&self, object: &LfsObject) -> Result<ByteStream, StoreError> {
        self.download(&self.lfs_key(&object.oid), object.digest()).await
    }

    /// Returns whether the store has LFS objects of the repository.
    pub async fn has_lfs_objects(&self) -> Result<bool, BackupError> {
        Ok(self.store.list(&self.key("lfs")).try_next().await?.is_some())
    }

    /// Returns whether the repository is marked as removed.
    pub async fn is_removed(&self) -> Result<bool, BackupError> {
        Ok(self.store.size(&self.key("removed")).await?.is_some())
    }

    /// Sets or clears the removal marker. Idempotent.
    pub async fn set_removed(&self, removed: bool) -> Result<(), BackupError> {
        let key = self.key("removed");
        if removed {
            return Ok(self.store.put(&key, "removed\n".into()).await?);
        }
        Ok(self.store.delete(&key).await?)
    }

    /// Reads an LFS object to its end, which verifies it.
    async fn check_lfs_object(&self, object: &LfsObject) -> Result<(), StoreError> {
        let mut body = self.lfs_object(object).await?;
        while body.try_next().await?.is_some() {}
        Ok(())
    }

    async fn download(&self, key: &str, digest: Digest) -> Result<ByteStream, StoreError> {
        let (_, body) = self.store.download(key, 0).await?;
        Ok(self.metered(verify(body, digest)))
    }

    fn metered(&self, body: ByteStream) -> ByteStream {
        let progress = Arc::clone(&self.progress);
        body.inspect_ok(move |chunk| progress(chunk.len() as u64)).boxed()
    }

    fn key(&self, suffix: &str) -> String {
        format!("backups/{}/{}/{suffix}", self.fleet, self.id)
    }

    fn point_key(&self, point: PointId, kind: &str) -> String {
        self.key(&format!("points/{point}.{kind}"))
    }

    fn lfs_key(&self, oid: &LfsOid) -> String {
        self.key(&format!("lfs/{oid}"))
    }

    fn name_key(&self, name: &str) -> String {
        format!("{}/{}/{}", name_prefix(name), self.fleet, self.id)
    }
}
