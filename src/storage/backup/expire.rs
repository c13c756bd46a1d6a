//! Deletes chains and unneeded data. An interrupted deletion never leaves a manifest whose data is
//! gone, and can be repeated.

use crate::{BackupError, ListedPoint, RepositoryBackup, if_usable};
use serde::Deserialize;
use std::collections::HashSet;
use trued_model::{ByteSize, Timestamp};

impl RepositoryBackup {
    /// Deletes all points of a chain, and returns their size. Deletes no LFS object.
    pub async fn delete_chain(&self, chain: Timestamp) -> Result<ByteSize, BackupError> {
        let (expired, kept): (Vec<_>, Vec<_>) =
            self.points().await?.into_iter().partition(|point| point.id.chain == chain);
        self.delete_names(&expired, &kept).await?;
        // Newest first, so that every remaining manifest still has its ancestors.
        for point in expired.iter().rev() {
            self.store.delete(&self.point_key(point.id, "manifest")).await?;
            (self.progress)(0);
        }
        self.store.delete_prefix(&self.key(&format!("points/{}", chain.as_millis()))).await?;
        Ok(expired.iter().map(|point| point.bytes).sum())
    }

    /// Deletes what a versioned bucket keeps of all points that were deleted, at any time.
    pub async fn delete_old_versions(&self) -> Result<(), BackupError> {
        let progress = || (self.progress)(0);
        Ok(self.store.delete_old_versions(&self.key("points"), &progress).await?)
    }

    /// Deletes the index entries of the names that only `expired` points have. A leftover entry
    /// would make a fully expired repository appear lost.
    async fn delete_names(
        &self,
        expired: &[ListedPoint],
        kept: &[ListedPoint],
    ) -> Result<(), BackupError> {
        let mut names = HashSet::new();
        for point in expired.iter().filter(|point| point.complete) {
            names.extend(self.name_at(point).await?);
        }
        for point in kept.iter().filter(|point| point.complete) {
            if names.is_empty() {
                break;
            }
            // A damaged manifest may have any name.
            let Some(name) = self.name_at(point).await? else { return Ok(()) };
            names.remove(&name);
        }
        for name in names {
            self.store.delete(&self.name_key(&name)).await?;
        }
        Ok(())
    }

    /// Returns `None` if the point's manifest is corrupt.
    async fn name_at(&self, point: &ListedPoint) -> Result<Option<String>, BackupError> {
        /// Skips the lists of a manifest, which a forger could make expensive to parse.
        #[derive(Deserialize)]
        struct Header {
            info: Named,
        }
        #[derive(Deserialize)]
        struct Named {
            name: String,
        }

        // Unsigned chains expire too, and a forged name affects only the unsigned index.
        let document = if_usable(self.manifest_document(point.id).await)?;
        let header = document.and_then(|text| serde_json::from_slice::<Header>(&text).ok());
        Ok(header.map(|header| header.info.name))
    }

    /// Deletes incomplete points that were started before `before`. Returns their size.
    pub async fn collect_garbage(&self, before: Timestamp) -> Result<ByteSize, BackupError> {
        let mut bytes = ByteSize::ZERO;
        for point in self.points().await? {
            if !point.complete && point.id.created_at < before {
                self.store.delete(&self.point_key(point.id, "pack")).await?;
                self.store.delete(&self.point_key(point.id, "refs")).await?;
                bytes += point.bytes;
            }
        }
        Ok(bytes)
    }

    /// Deletes everything else if no point remains. Returns the size of the LFS objects.
    /// Call it only for a removed repository: a live one may have no other copy.
    pub async fn delete_remains(&self) -> Result<ByteSize, BackupError> {
        if !self.points().await?.is_empty() {
            return Ok(ByteSize::ZERO);
        }
        let bytes = self.store.delete_prefix(&self.key("lfs")).await?;
        self.delete_record().await?;
        Ok(bytes)
    }
}
