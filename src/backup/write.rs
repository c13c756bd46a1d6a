//! Writes a point. The manifest comes last, so an interrupted write leaves no usable point.

use crate::manifest::FORMAT;
use crate::{BackupError, Manifest, PointId, RepositoryBackup, RepositoryInfo};
use futures::TryStreamExt as _;
use std::collections::BTreeSet;
use trued_git::refs::RefSnapshot;
use trued_model::Timestamp;
use trued_object_store::lfs::{LfsObject, LfsOid, LfsStore};
use trued_object_store::{Digest, StoreError};
use trued_runtime::body::ByteStream;

/// The content of a point that is about to be written.
pub struct NewPoint<'a> {
    /// The point to build on, or `None` to start a chain.
    pub parent: Option<&'a Manifest>,
    /// The current time.
    pub now: Timestamp,
    /// The repository's version.
    pub version: i64,
    /// The repository's settings.
    pub info: RepositoryInfo,
    /// HEAD and all refs, including hidden ones.
    pub refs: &'a RefSnapshot,
    /// A pack, which may be thin, of the objects that `refs` reach and the parent's refs do not.
    /// `None` if there are no such objects. The stream must fail if its source is cut short.
    pub pack: Option<ByteStream>,
    /// The live LFS objects, or `None` if the fleet has no LFS store.
    pub lfs: Option<&'a LfsStore>,
}

impl RepositoryBackup {
    /// Writes a point and returns its manifest. Does not change the removal marker.
    ///
    /// Corrupt live LFS objects are listed in [`Manifest::missing_lfs`]. If the parent lacks the
    /// same objects and nothing else has changed, writes no point and returns the parent.
    ///
    /// # Errors
    /// Returns [`BackupError::Corrupt`] if an ancestor turns out to be damaged; start a new chain
    /// then. After any error, [`Self::collect_garbage`] deletes the partial data.
    pub async fn write_point(&self, point: NewPoint<'_>) -> Result<Manifest, BackupError> {
        let manifest = self.write_content(point).await?;
        // The name is indexed last, so an index entry without a point proves that data was lost.
        let name = &manifest.info.name;
        self.store.put(&self.name_key(name), name.clone().into()).await?;
        Ok(manifest)
    }

    async fn write_content(&self, point: NewPoint<'_>) -> Result<Manifest, BackupError> {
        let NewPoint { parent, now, version, info, refs, pack, lfs } = point;
        let newest = self.points().await?.last().map(|newest| newest.id.created_at);
        let created_at = newest.map_or(now, |newest| now.max(newest.saturating_add(1)));
        let chain = parent.map_or(created_at, |parent| parent.id.chain);
        let id = PointId { created_at, chain, version };
        let pack = match pack {
            Some(pack) => Some(
                self.store.upload(&self.point_key(id, "pack"), self.metered(pack), None).await?,
            ),
            None => None,
        };
        let (lfs, missing_lfs) = match lfs {
            Some(live) => self.copy_lfs_objects(live, parent).await?,
            None => (Vec::new(), Vec::new()),
        };
        let text = refs.to_text();
        let refs = Digest::of(&text);
        if let Some(parent) = parent
            && !missing_lfs.is_empty()
            && (pack.is_none() && lfs.is_empty() && newest == Some(parent.id.created_at))
            && (refs, &info, &missing_lfs) == (parent.refs, &parent.info, &parent.missing_lfs)
        {
            return Ok(parent.clone());
        }
        self.store.put(&self.point_key(id, "refs"), text.into()).await?;
        let bytes = refs.size + pack.map_or(0, |pack| pack.size);
        let manifest = Manifest {
            format: FORMAT,
            fleet: self.fleet.clone(),
            repository: self.id,
            id,
            parent: parent.map(|parent| parent.id),
            info,
            refs,
            pack,
            lfs,
            missing_lfs,
            depth: parent.map_or(0, |parent| parent.depth + 1),
            base_bytes: parent.map_or(bytes, |parent| parent.base_bytes),
            increment_bytes: parent.map_or(0, |parent| parent.increment_bytes + bytes),
        };
        let encoded = manifest.encode().map_err(|error| BackupError::Local(error.to_string()))?;
        self.store.create(&self.point_key(id, "manifest"), encoded.into()).await?;
        Ok(manifest)
    }

    /// Backs up the live LFS objects that the chain does not list yet. Returns the added objects
    /// and the missing ones.
    async fn copy_lfs_objects(
        &self,
        live: &LfsStore,
        parent: Option<&Manifest>,
    ) -> Result<(Vec<LfsObject>, Vec<LfsOid>), BackupError> {
        let mut wanted: BTreeSet<LfsOid> =
            live.list(self.id).map_ok(|object| object.oid).try_collect().await?;
        if let Some(parent) = parent {
            // Deleting a corrupt object does not make the repository whole.
            wanted.extend(&parent.missing_lfs);
            if !wanted.is_empty() {
                for ancestor in self.ancestry(parent.id).await? {
                    for object in &ancestor.lfs {
                        wanted.remove(&object.oid);
                    }
                }
            }
        }
        let (mut added, mut missing) = (Vec::new(), Vec::new());
        for oid in wanted {
            match self.copy_lfs_object(live, oid).await {
                Ok(object) => added.push(object),
                Err(StoreError::NotFound(_) | StoreError::Mismatch(_)) => missing.push(oid),
                Err(error) => {
                    let message = format!("cannot copy LFS object {oid}: {error}");
                    return Err(BackupError::Local(message));
                }
            }
        }
        Ok((added, missing))
    }

    async fn copy_lfs_object(&self, live: &LfsStore, oid: LfsOid) -> Result<LfsObject, StoreError> {
        let key = self.lfs_key(&oid);
        // Another chain may have stored the object. Checking that copy prevents a new chain from
        // inheriting its corruption.
        if let Some(size) = self.store.size(&key).await? {
            let object = LfsObject { oid, size };
            match self.check_lfs_object(&object).await {
                Err(StoreError::NotFound(_) | StoreError::Mismatch(_)) => {}
                checked => return checked.map(|()| object),
            }
        }
        let (size, body) = live.download(self.id, &oid, 0).await?;
        let object = LfsObject { oid, size };
        self.store.upload(&key, self.metered(body), Some(object.digest())).await?;
        Ok(object)
    }
}
