//! Quarantines, lists and purges replicas. A replica is quarantined by renaming it, with a metadata
//! file that records the reason.
//!
//! The metadata is durable before the rename, and the rename is durable before the identity file is
//! removed or the caller gets a response. After a crash, the replica is therefore complete in one
//! of the two locations, and has its identity file if it is still in place. Every quarantined
//! replica has metadata, unless the disk was full and it was about to be purged. Metadata without a
//! replica is ignored. Quarantined replicas are never served.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use trued_model::id::RepositoryId;
use trued_model::wire::{
    PurgeRequest, PurgeResponse, PurgeTarget, QuarantineEntry, QuarantinePage, QuarantineRequest,
    QuarantineResponse, ReplicaIdentity, RpcError, RpcErrorCode,
};
use trued_model::{ByteSize, Timestamp};
use trued_runtime::clock;
use trued_runtime::shutdown::failpoint;

use crate::disk::durable::{self, Durability};
use crate::disk::layout::RootLayout;
use crate::disk::{self, ballast, identity};
use crate::errors;
use crate::replica::store::ReplicaStore;

/// Maximum number of entries in a page.
const MAX_PAGE_SIZE: usize = 5_000;
const PATH_PREFIX: &str = "quarantine/";

/// Metadata stored next to a quarantined replica.
#[derive(Debug, Serialize, Deserialize)]
struct QuarantineMetadata {
    repository: RepositoryId,
    at: Timestamp,
    reason: String,
    #[serde(default)]
    bytes: ByteSize,
    #[serde(default)]
    identity: Option<ReplicaIdentity>,
}

/// What happens to a replica after it is quarantined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Disposition {
    /// It is kept for some days and may be restored.
    Retain,
    /// It is purged immediately. The metadata is skipped on a full disk, so that space can still be
    /// freed.
    Purge,
}

/// Renames the replica into quarantine if it exists.
pub(super) async fn move_to_quarantine(
    store: &ReplicaStore,
    id: RepositoryId,
    reason: &str,
    disposition: Disposition,
) -> Result<QuarantineResponse, RpcError> {
    let layout = store.layout.clone();
    let reason = reason.to_owned();
    let now = clock::now();
    let response =
        disk::blocking(move || rename_into_quarantine(&layout, id, reason, disposition, now))
            .await?;
    store.record_write(id).await;
    Ok(response)
}

/// Quarantines a replica and removes its identity file, through shared syncs. A retry returns the
/// quarantine path.
///
/// # Errors
/// Returns `DatabaseBehind`, or `Cancelled` if `cancel` fires before the rename. The replica then
/// stays in place.
pub async fn quarantine(
    store: &ReplicaStore,
    id: RepositoryId,
    request: &QuarantineRequest,
    cancel: &CancellationToken,
) -> Result<QuarantineResponse, RpcError> {
    let layout = store.layout.clone();
    let reason = request.reason.clone();
    let version = request.version;
    let now = clock::now();
    let planned = disk::blocking(move || {
        reject_if_ahead(&layout, id, version)?;
        stand_in_for_lost_replica(&layout, id)?;
        let Some((mut planned, mut metadata)) = PlannedMove::new(&layout, id, reason, now)? else {
            return Ok(None);
        };
        // The LFS objects stay in place, but the purge of this entry frees them.
        planned.bytes += disk::unshared_usage(&layout.lfs_objects(id));
        metadata.bytes = planned.bytes;
        ballast::make_room_for_record(&layout);
        planned.write_metadata(&metadata, Durability::Atomic)?;
        Ok(Some(planned))
    })
    .await?;

    let layout = store.layout.clone();
    let Some(planned) = planned else {
        store.record_write(id).await;
        return disk::blocking(move || finish_earlier_move(&layout, id)).await;
    };
    let synced = store.syncs.sync(id, vec![planned.metadata_path(), layout.quarantine()]).await;
    let parents = disk::parents(&planned.from, &planned.to);
    let cancel = cancel.clone();
    let response = disk::blocking(move || {
        failpoint("quarantine.metadata-written");
        // The sync may have taken long, so these checks come immediately before the rename.
        let checked = synced
            .and_then(|()| reject_if_ahead(&layout, id, version))
            .and_then(|()| if cancel.is_cancelled() { Err(errors::cancelled()) } else { Ok(()) });
        if let Err(error) = checked {
            let _ = std::fs::remove_file(planned.metadata_path());
            return Err(error);
        }
        planned.rename()
    })
    .await?;

    let synced = store.syncs.sync(id, parents).await;
    store.record_write(id).await;
    store.inventory.resize_lfs(id, |_| ByteSize::ZERO);
    synced?;
    let layout = store.layout.clone();
    disk::blocking(move || remove_identity(&layout, id)).await?;
    Ok(response)
}

/// Creates an empty directory in place of a lost replica whose LFS objects remain. Without an entry
/// in the quarantine, no purge would ever come for them.
fn stand_in_for_lost_replica(layout: &RootLayout, id: RepositoryId) -> Result<(), RpcError> {
    let replica = layout.repository(id);
    let is_lost = layout.lfs_objects(id).exists() && std::fs::symlink_metadata(&replica).is_err();
    if is_lost && latest_entry(layout, id)?.is_none() {
        disk::create_directories(&replica)?;
    }
    Ok(())
}

/// Completes the quarantine of a replica that is already gone. The agent may have been killed
/// between the rename and its syncs.
fn finish_earlier_move(
    layout: &RootLayout,
    id: RepositoryId,
) -> Result<QuarantineResponse, RpcError> {
    let mut parents = vec![layout.quarantine()];
    parents.extend(layout.repository(id).parent().map(Path::to_owned));
    parents.retain(|directory| directory.is_dir());
    disk::sync_paths(&parents)?;
    remove_identity(layout, id)?;
    let found = latest_entry(layout, id)?;
    let bytes = found.as_ref().map_or(ByteSize::ZERO, |entry| entry.bytes);
    Ok(QuarantineResponse { path: found.map(|entry| entry.path), bytes })
}

/// Rejects the operation if the replica's version is ahead of the database, because it may hold the
/// only record of lost pushes.
pub(super) fn reject_if_ahead(
    layout: &RootLayout,
    id: RepositoryId,
    version: Option<i64>,
) -> Result<(), RpcError> {
    let exists = std::fs::symlink_metadata(layout.repository(id)).is_ok();
    version.filter(|_| exists).map_or(Ok(()), |version| reject_later_identity(layout, id, version))
}

/// Like [`reject_if_ahead`], even if only the replica's identity file remains.
pub(super) fn reject_later_identity(
    layout: &RootLayout,
    id: RepositoryId,
    version: i64,
) -> Result<(), RpcError> {
    let committed = identity::version(&layout.identity(id))?;
    if committed <= version {
        return Ok(());
    }
    let message = format!(
        "the replica of repository {id} has version {committed}, ahead of version {version}"
    );
    Err(RpcError::new(RpcErrorCode::DatabaseBehind, message))
}

/// Removes the identity file and the record of an absent replica, which would mislead a rebuild
/// of the database from disk.
fn remove_identity(layout: &RootLayout, id: RepositoryId) -> Result<(), RpcError> {
    if std::fs::symlink_metadata(layout.repository(id)).is_ok() {
        return Ok(());
    }
    for path in [layout.identity(id), layout.record(id)] {
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return Err(disk::io_error("cannot remove", &path, &error));
        }
    }
    Ok(())
}

fn rename_into_quarantine(
    layout: &RootLayout,
    id: RepositoryId,
    reason: String,
    disposition: Disposition,
    now: Timestamp,
) -> Result<QuarantineResponse, RpcError> {
    let Some((planned, metadata)) = PlannedMove::new(layout, id, reason, now)? else {
        return Ok(QuarantineResponse { path: None, bytes: ByteSize::ZERO });
    };
    match planned.write_metadata(&metadata, Durability::Durable) {
        Err(failure)
            if disposition == Disposition::Purge && failure.code == RpcErrorCode::DiskFull => {}
        written => written?,
    }
    failpoint("quarantine.metadata-written");
    let response = planned.rename()?;
    disk::sync_paths(&disk::parents(&planned.from, &planned.to))?;
    Ok(response)
}

/// A replica and its place in quarantine. The methods block.
struct PlannedMove {
    from: PathBuf,
    to: PathBuf,
    /// The last component of `to`.
    name: String,
    bytes: ByteSize,
}

impl PlannedMove {
    /// Returns `None` if the replica does not exist.
    fn new(
        layout: &RootLayout,
        id: RepositoryId,
        reason: String,
        now: Timestamp,
    ) -> Result<Option<(Self, QuarantineMetadata)>, RpcError> {
        let from = layout.repository(id);
        if std::fs::symlink_metadata(&from).is_err() {
            return Ok(None);
        }
        let bytes = disk::unshared_usage(&from);
        let quarantine = layout.quarantine();
        disk::create_directories(&quarantine)?;
        let identity = identity::try_read(&layout.identity(id))?;
        let metadata = QuarantineMetadata { repository: id, at: now, reason, bytes, identity };
        let name = format!("{}.git", unused_name(&quarantine, id, now));
        Ok(Some((Self { from, to: quarantine.join(&name), name, bytes }, metadata)))
    }

    fn metadata_path(&self) -> PathBuf {
        self.to.with_extension("json")
    }

    fn write_metadata(
        &self,
        metadata: &QuarantineMetadata,
        durability: Durability,
    ) -> Result<(), RpcError> {
        let text = serde_json::to_vec_pretty(metadata).map_err(|error| {
            let message = format!("cannot encode quarantine metadata: {error}");
            RpcError::new(RpcErrorCode::Failed, message)
        })?;
        let path = self.metadata_path();
        durable::write(&path, &text, durability)
            .map_err(|error| disk::io_error("cannot write", &path, &error))
    }

    /// The caller must sync both directories.
    fn rename(&self) -> Result<QuarantineResponse, RpcError> {
        disk::rename_no_replace(&self.from, &self.to)
            .map_err(|error| disk::io_error("cannot quarantine", &self.from, &error))?;
        failpoint("quarantine.renamed");
        let path = format!("{PATH_PREFIX}{}", self.name);
        Ok(QuarantineResponse { path: Some(path), bytes: self.bytes })
    }
}

/// Returns an unused name of the form `<id>-<time>`, adding a millisecond on each collision.
fn unused_name(quarantine: &Path, id: RepositoryId, now: Timestamp) -> String {
    let now = now.as_millis();
    let names = (now..).map(|time| format!("{id}-{time}"));
    let mut free = names.filter(|name| !quarantine.join(format!("{name}.git")).exists());
    free.next().unwrap_or_else(|| format!("{id}-{now}"))
}

/// The parts of `<id>-<time>.git`.
struct EntryName {
    repository: RepositoryId,
    since: Timestamp,
}

/// Returns `None` unless the name is in the exact form that [`unused_name`] produces.
fn parse_name(name: &str) -> Option<EntryName> {
    let (id, time) = name.strip_suffix(".git")?.split_once('-')?;
    let id = id.parse().ok()?;
    let time = time.parse().ok()?;
    let parsed = EntryName { repository: RepositoryId(id), since: Timestamp::from_millis(time) };
    (format!("{id}-{time}.git") == name).then_some(parsed)
}

/// Returns the entry name in `path`, or `None` if it is not a quarantine path of this repository.
pub(super) fn entry_name(path: &str, id: RepositoryId) -> Option<&str> {
    let name = path.strip_prefix(PATH_PREFIX)?;
    parse_name(name).filter(|parsed| parsed.repository == id).map(|_| name)
}

/// Lists one page of quarantined replicas.
pub async fn list_quarantined(
    store: &ReplicaStore,
    after: String,
    limit: usize,
) -> Result<QuarantinePage, RpcError> {
    let layout = store.layout.clone();
    disk::blocking(move || {
        let names = list_names(&layout)?;
        let after = after.strip_prefix(PATH_PREFIX).unwrap_or(&after);
        let begin = names.partition_point(|name| name.as_str() <= after);
        let end = names.len().min(begin + limit.clamp(1, MAX_PAGE_SIZE));
        let entries = names.get(begin..end).unwrap_or_default();
        let entries = entries.iter().filter_map(|name| describe_entry(&layout, name)).collect();
        Ok(QuarantinePage { entries, more: end < names.len() })
    })
    .await
}

/// Returns the names of the quarantined replicas in sorted order.
fn list_names(layout: &RootLayout) -> Result<Vec<String>, RpcError> {
    let mut names = disk::list_names_if_exists(&layout.quarantine())?;
    names.retain(|name| parse_name(name).is_some());
    Ok(names)
}

/// Describes an entry from its metadata, or from its name alone if the metadata is unreadable.
fn describe_entry(layout: &RootLayout, name: &str) -> Option<QuarantineEntry> {
    let EntryName { repository, since } = parse_name(name)?;
    let metadata_path = layout.quarantine().join(name).with_extension("json");
    let metadata: Option<QuarantineMetadata> =
        std::fs::read(metadata_path).ok().and_then(|text| serde_json::from_slice(&text).ok());
    let bytes = metadata.as_ref().map_or(ByteSize::ZERO, |metadata| metadata.bytes);
    let reason = metadata.map_or_else(|| "unknown reason".to_owned(), |metadata| metadata.reason);
    Some(QuarantineEntry { repository, path: format!("{PATH_PREFIX}{name}"), since, reason, bytes })
}

/// Returns the repository's most recently quarantined replica.
fn latest_entry(
    layout: &RootLayout,
    id: RepositoryId,
) -> Result<Option<QuarantineEntry>, RpcError> {
    let names = list_names(layout)?;
    let own =
        names.iter().filter(|name| parse_name(name).is_some_and(|parsed| parsed.repository == id));
    let latest = own.max_by_key(|name| parse_name(name).map(|parsed| parsed.since));
    Ok(latest.and_then(|name| describe_entry(layout, name)))
}

/// Deletes the requested replica, and with the last one the repository's LFS objects. Succeeds if
/// it does not exist.
///
/// Only quarantined replicas are deleted. A live replica is first renamed into quarantine, so that
/// readers never see a partial one. The metadata file is deleted last, so that an interrupted purge
/// can be identified and retried. Purging needs no free space and therefore works on a full disk.
///
/// # Errors
/// Returns `BadRequest` for an invalid path, `DatabaseBehind` or `Failed`.
pub async fn purge(
    store: &ReplicaStore,
    id: RepositoryId,
    request: &PurgeRequest,
) -> Result<PurgeResponse, RpcError> {
    let path = match &request.target {
        PurgeTarget::Quarantined { path } => Some(path.clone()),
        PurgeTarget::Active { reason } => {
            reject_if_ahead(&store.layout, id, request.version)?;
            move_to_quarantine(store, id, reason, Disposition::Purge).await?.path
        }
    };
    let layout = store.layout.clone();
    let bases = Arc::clone(&store.bases);
    let response = disk::blocking(move || {
        remove_identity(&layout, id)?;
        let Some(path) = path else {
            return Ok(PurgeResponse { existed: false, bytes: ByteSize::ZERO });
        };
        let name = entry_name(&path, id).ok_or_else(|| {
            let message = format!("{path:?} is not a quarantined replica of repository {id}");
            RpcError::new(RpcErrorCode::BadRequest, message)
        })?;

        let replica = layout.quarantine().join(name);
        let existed = std::fs::symlink_metadata(&replica).is_ok();
        let bytes = if existed { disk::unshared_usage(&replica) } else { ByteSize::ZERO };
        bases.remove_replica(&replica)?;

        let metadata_path = replica.with_extension("json");
        match std::fs::remove_file(&metadata_path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(disk::io_error("cannot remove", &metadata_path, &error));
            }
            _ => {}
        }
        if existed {
            disk::sync(&layout.quarantine())?;
        }
        Ok(PurgeResponse { existed, bytes })
    })
    .await?;
    store.record_write(id).await;

    // Also if nothing existed, because an earlier attempt may have failed here.
    let bases = Arc::clone(&store.bases);
    let layout = store.layout.clone();
    let lfs = Arc::clone(&store.lfs);
    let keeps_lfs_objects = request.keeps_lfs_objects;
    let lfs_bytes = disk::blocking(move || {
        bases.sweep_if_due(id)?;
        let is_unused = !keeps_lfs_objects
            && layout.lfs_objects(id).exists()
            && latest_entry(&layout, id)?.is_none();
        if is_unused { lfs.delete_all(id) } else { Ok(ByteSize::ZERO) }
    })
    .await?;
    Ok(PurgeResponse { bytes: response.bytes + lfs_bytes, ..response })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fill_disk_for;

    #[test]
    fn purge_skips_metadata_on_full_disk() {
        let root = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(root.path());
        let id = RepositoryId(7);
        let replica_path = layout.repository(id);
        let metadata = layout.quarantine().join("7-1.json");
        for directory in [&replica_path, &layout.quarantine()] {
            std::fs::create_dir_all(directory).unwrap();
        }
        let quarantine_with = |disposition| {
            fill_disk_for(&metadata);
            rename_into_quarantine(
                &layout,
                id,
                "because".to_owned(),
                disposition,
                Timestamp::from_millis(1),
            )
        };
        assert_eq!(quarantine_with(Disposition::Retain).unwrap_err().code, RpcErrorCode::DiskFull);
        assert!(
            replica_path.exists(),
            "a replica to be retained must not be moved without metadata"
        );
        assert_eq!(
            quarantine_with(Disposition::Purge).unwrap().path.as_deref(),
            Some("quarantine/7-1.git")
        );
        assert!(!replica_path.exists() && !metadata.exists());
    }

    #[test]
    fn accepts_only_canonical_quarantine_paths() {
        let id = RepositoryId(7);
        assert_eq!(entry_name("quarantine/7-1700000000000.git", id), Some("7-1700000000000.git"));
        for other in [
            "quarantine/8-1.git",
            "quarantine/7-1",
            "quarantine/7-01.git",
            "quarantine/../repositories/00/07/7.git",
            "quarantine/7-1.git/..",
            "repositories/00/07/7.git",
            "/quarantine/7-1.git",
            "quarantine/+7-1.git",
            "",
        ] {
            assert_eq!(entry_name(other, id), None, "{other}");
        }
    }
}
