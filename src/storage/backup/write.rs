//! Writes a point. The manifest comes last, so an interrupted write leaves no usable point.

use crate::manifest::{FORMAT, with_hash};
use crate::{BackupError, Manifest, PointId, RepositoryBackup, RepositoryInfo};
use std::collections::BTreeSet;
use std::time::Duration;
use trued_git::refs::RefSnapshot;
use trued_model::{ByteSize, Timestamp};
use trued_object_store::Digest;
use trued_object_store::lfs::{LfsCondition, LfsObject, LfsOid, LfsSource};
use trued_runtime::body::ByteStream;
use trued_runtime::recovery_key::Purpose;

/// The content of a point that is about to be written.
pub struct NewPoint<'a> {
    /// The point to build on, or `None` to start a chain.
    pub parent: Option<&'a Manifest>,
    /// The earliest time for the point's ID.
    pub now: Timestamp,
    /// The true time, which is later than `now` while the clock is known to be behind.
    pub taken_at: Timestamp,
    /// The repository's version.
    pub version: i64,
    pub info: RepositoryInfo,
    /// HEAD and all refs, including hidden ones.
    pub refs: &'a RefSnapshot,
    /// A pack, which may be thin, of the objects that `refs` reach and the parent's refs do not.
    /// `None` if there are no such objects. The stream must fail if its source is cut short.
    pub pack: Option<ByteStream>,
    /// The LFS objects that the repository should have. The point also gets those that only the
    /// backup has.
    pub lfs: BTreeSet<LfsOid>,
    /// The source of new LFS objects, or `None` if there is no LFS store or it is unavailable.
    pub live_lfs: Option<&'a dyn LfsSource>,
}

struct CopiedLfs {
    added: Vec<LfsObject>,
    /// The objects of which no intact copy could be read.
    missing: Vec<LfsOid>,
}

impl RepositoryBackup {
    /// Writes a point and returns its manifest.
    ///
    /// Unreadable LFS objects are listed in [`Manifest::missing_lfs`]. If the parent lacks the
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
        let NewPoint { parent, now, taken_at, version, info, refs, pack, lfs, live_lfs } = point;
        let newest = self.points().await?.last().map(|newest| newest.id.created_at);
        // Points are ordered by time, even if the clock has stepped back.
        let created_at = newest.map_or(now, |newest| now.max(newest + Duration::from_millis(1)));
        let chain = parent.map_or(created_at, |parent| parent.id.chain);
        let id = PointId { created_at, chain, version };

        let pack = match pack {
            Some(pack) => Some(
                self.store.upload(&self.point_key(id, "pack"), self.metered(pack), None).await?,
            ),
            None => None,
        };
        let CopiedLfs { added: added_lfs, missing: missing_lfs } =
            self.copy_lfs_objects(lfs, live_lfs, parent).await?;
        let text = refs.to_text();
        let refs_digest = Digest::of(&text);

        // Missing objects cause retries, which must not each add an identical point.
        if let Some(parent) = parent
            && !missing_lfs.is_empty()
        {
            let adds_nothing = pack.is_none() && added_lfs.is_empty();
            let is_unchanged = refs_digest == parent.refs
                && info == parent.info
                && missing_lfs == parent.missing_lfs;
            if adds_nothing && is_unchanged && newest == Some(parent.id.created_at) {
                return Ok(parent.clone());
            }
        }

        self.store.put(&self.point_key(id, "refs"), text.into()).await?;
        let bytes = refs_digest.size + pack.map_or(ByteSize::ZERO, |pack| pack.size);
        let manifest = Manifest {
            format: FORMAT,
            fleet: self.fleet.clone(),
            repository: self.id,
            id,
            taken_at: (taken_at < created_at).then_some(taken_at),
            parent: parent.map(|parent| parent.id),
            info,
            record_version: self.record_version().await?,
            refs: refs_digest,
            pack,
            lfs: added_lfs,
            missing_lfs,
            depth: parent.map_or(0, |parent| parent.depth + 1),
            base_bytes: parent.map_or(bytes, |parent| parent.base_bytes),
            increment_bytes: parent.map_or(ByteSize::ZERO, |parent| parent.increment_bytes + bytes),
        };
        let key = self.point_key(id, "manifest");
        let document = self.keys.sign(Purpose::Manifest, &key, &manifest)?;
        self.store.create(&key, with_hash(&document).into()).await?;
        Ok(manifest)
    }

    /// Backs up the LFS objects that the chain lacks.
    async fn copy_lfs_objects(
        &self,
        mut wanted: BTreeSet<LfsOid>,
        live: Option<&dyn LfsSource>,
        parent: Option<&Manifest>,
    ) -> Result<CopiedLfs, BackupError> {
        let stored = self.lfs().list().await?;
        wanted.extend(stored.sizes.keys());
        // Deleting a corrupt object does not make the repository whole.
        wanted.extend(parent.iter().flat_map(|parent| &parent.missing_lfs));
        let purged = self.purged_lfs().await?;
        wanted.retain(|oid| !purged.contains(oid));

        if let Some(parent) = parent
            && !wanted.is_empty()
        {
            for object in self.ancestry(parent.id).await?.iter().flat_map(|point| &point.lfs) {
                if stored.sizes.contains_key(&object.oid) {
                    wanted.remove(&object.oid);
                }
            }
        }

        let mut added = Vec::new();
        let mut missing = Vec::new();
        for oid in wanted {
            // Another chain may have stored the object. Checking that copy prevents a new chain
            // from inheriting its corruption.
            if stored.sizes.contains_key(&oid)
                && let LfsCondition::Intact(object) = self.lfs().check(oid, &*self.progress).await?
            {
                added.push(object);
            } else if let Some(object) = self.copy_lfs_object(live, oid).await {
                added.push(object);
            } else {
                missing.push(oid);
            }
        }
        Ok(CopiedLfs { added, missing })
    }

    /// Returns `None` after any failure, because one unreadable object must not keep the Git data
    /// from being backed up. If the backup store is at fault, writing the manifest fails too.
    async fn copy_lfs_object(
        &self,
        live: Option<&dyn LfsSource>,
        oid: LfsOid,
    ) -> Option<LfsObject> {
        (self.progress)(0);
        let log = |error: &dyn std::error::Error| {
            tracing::warn!(%oid, %error, "cannot back up an LFS object");
        };
        let (object, body) = live?.open(oid).await.inspect_err(|error| log(error)).ok()?;
        let key = self.lfs_key(&oid);
        let uploaded = self.store.upload(&key, self.metered(body), Some(object.digest())).await;
        uploaded.inspect_err(|error| log(error)).ok()?;
        Some(object)
    }
}
