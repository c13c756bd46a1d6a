//! A replica under construction. It is invisible to readers and is either installed atomically or
//! removed.
//!
//! Publishing takes two rounds of syncs, in which the order does not matter:
//!
//! 1. The staged tree, the identity file, the highest repository ID and the directories above the
//!    replica's place. A power failure up to here leaves no replica, and perhaps an identity file,
//!    which the next attempt replaces.
//! 2. After the rename, both of its directories. A power failure in between leaves a complete
//!    replica with its identity, or none. Only then is the replica acknowledged.
//!
//! A tree that could not be published is removed, never resumed: after a failed sync, its files
//! read correctly from memory and the next sync succeeds, although the disk may not have them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::{ManifestFile, ReplicaIdentity, RpcError};
use trued_runtime::shutdown::failpoint;

use crate::disk::layout::RootLayout;
use crate::disk::{self, durable, identity};
use crate::errors::exists_error;
use crate::replica::store::ReplicaStore;
use crate::replica::{packs, sanitize};

/// A staging directory. Removed on drop unless it was installed or is kept for resumption.
#[derive(Debug)]
pub(super) struct StagingDir {
    path: PathBuf,
    remove_on_drop: bool,
    is_durable: bool,
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        if self.remove_on_drop {
            // On failure, the repository's next transfer removes it.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

impl StagingDir {
    /// Creates an empty staged repository. Discards one left by a crashed agent, whose files may
    /// not have been synced.
    pub(super) async fn begin(
        store: &ReplicaStore,
        id: RepositoryId,
        kind: &str,
        format: ObjectFormat,
    ) -> Result<Self, RpcError> {
        let layout = store.layout.clone();
        let kind = kind.to_owned();
        // The result is not removed on drop until it is back here. If the caller was dropped, the
        // path may already belong to the next writer.
        let mut staging = disk::blocking(move || {
            let mut staging = Self::create_blocking(&layout, id, &kind, format)?;
            staging.remove_on_drop = false;
            Ok(staging)
        })
        .await?;
        staging.remove_on_drop = true;
        Ok(staging)
    }

    /// Like [`Self::begin`], but blocks.
    pub(super) fn create_blocking(
        layout: &RootLayout,
        id: RepositoryId,
        kind: &str,
        format: ObjectFormat,
    ) -> Result<Self, RpcError> {
        let path = staging_path(layout, id, kind);
        let staging = Self { path, remove_on_drop: true, is_durable: false };
        disk::remove_tree(&staging.path)?;
        init_repository(&staging.path, format)?;
        Ok(staging)
    }

    /// Creates a staged repository that keeps any complete or partial `files` from an earlier
    /// attempt, and returns their size. The caller must verify them once all have arrived. The
    /// directory is kept on drop so that the next attempt can resume.
    pub(super) async fn resume_transfer(
        store: &ReplicaStore,
        id: RepositoryId,
        kind: &str,
        format: ObjectFormat,
        files: &[ManifestFile],
    ) -> Result<(Self, ByteSize), RpcError> {
        let path = staging_path(&store.layout, id, kind);
        let staging = Self { path: path.clone(), remove_on_drop: false, is_durable: false };
        let listed = files.iter().map(|file| (file.path.clone(), file.bytes)).collect();
        let kept = disk::blocking(move || {
            let kept = retain_listed(&path, &listed)?;
            init_repository(&path, format)?;
            Ok(kept)
        })
        .await?;
        Ok((staging, kept))
    }

    /// Opens a directory kept by an earlier request, or creates an empty staged repository.
    pub(super) async fn resume(
        store: &ReplicaStore,
        id: RepositoryId,
        kind: &str,
        format: ObjectFormat,
    ) -> Result<Self, RpcError> {
        let path = staging_path(&store.layout, id, kind);
        if !path.is_dir() {
            return Self::begin(store, id, kind, format).await;
        }
        let staging = Self { path: path.clone(), remove_on_drop: false, is_durable: false };
        // The earlier request did not sync `HEAD` and `config`, so a power failure may empty them.
        disk::blocking(move || init_repository(&path, format)).await?;
        Ok(staging)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory for a later request.
    pub(super) fn keep(mut self) {
        self.remove_on_drop = false;
    }

    /// Durably installs the repository with its identity file. Returns `Exists` if a replica is
    /// already there.
    pub(super) async fn publish(
        mut self,
        store: &ReplicaStore,
        identity: &ReplicaIdentity,
    ) -> Result<(), RpcError> {
        let publication = self.publication(store, identity);
        store.pins.replica_replaced(identity.repository);
        self.remove_on_drop = true;
        // The thread owns the tree, so that a dropped caller cannot remove it during the rename.
        disk::blocking(move || {
            disk::sync_paths(&publication.prepare()?)?;
            disk::sync_paths(&self.rename(&publication)?)
        })
        .await
    }

    /// Like [`Self::publish`], through shared syncs. The caller must not hold a transfer permit,
    /// and no push may be waiting for the result.
    pub(super) async fn publish_shared(
        mut self,
        store: &ReplicaStore,
        identity: &ReplicaIdentity,
    ) -> Result<(), RpcError> {
        let id = identity.repository;
        let publication = self.publication(store, identity);
        store.pins.replica_replaced(identity.repository);
        self.remove_on_drop = true;
        let (paths, publication) =
            disk::blocking(move || Ok((publication.prepare()?, publication))).await?;
        store.syncs.sync(id, paths).await?;
        let paths = disk::blocking(move || self.rename(&publication)).await?;
        store.syncs.sync(id, paths).await
    }

    fn rename(mut self, publication: &Publication) -> Result<Vec<PathBuf>, RpcError> {
        let paths = publication.rename()?;
        self.remove_on_drop = false;
        Ok(paths)
    }

    fn publication(&self, store: &ReplicaStore, identity: &ReplicaIdentity) -> Publication {
        Publication {
            layout: store.layout.clone(),
            identity: identity.clone(),
            staged: self.path.clone(),
            is_durable: self.is_durable,
        }
    }

    /// Syncs the finished tree ahead of [`Self::publish`]. Call this before removing the replica
    /// that it replaces, because syncing takes long and may fail.
    pub(super) async fn make_durable(&mut self) -> Result<(), RpcError> {
        let path = self.path.clone();
        disk::blocking(move || disk::sync_paths(&tree_paths(&path)?)).await?;
        self.is_durable = true;
        Ok(())
    }

    /// Removes the directory on a blocking thread.
    pub(super) async fn discard(mut self) {
        self.remove_on_drop = false;
        let path = self.path.clone();
        // On failure, the repository's next transfer removes it.
        let _ = disk::blocking(move || disk::remove_tree(&path)).await;
    }
}

/// The blocking steps of publishing. Each returns the paths to sync before going on.
struct Publication {
    layout: RootLayout,
    identity: ReplicaIdentity,
    staged: PathBuf,
    /// Whether the staged tree is already synced.
    is_durable: bool,
}

impl Publication {
    fn prepare(&self) -> Result<Vec<PathBuf>, RpcError> {
        failpoint("staging.publishing");
        let id = self.identity.repository;
        let replica = self.layout.repository(id);
        if fs::symlink_metadata(&replica).is_ok() {
            return Err(exists_error(id));
        }
        let mut paths = if self.is_durable { Vec::new() } else { tree_paths(&self.staged)? };
        durable::create_shard(&replica)
            .map_err(|error| disk::io_error("cannot create the directory of", &replica, &error))?;
        identity::record_id(&self.layout, id)?;
        let identity_path = self.layout.identity(id);
        identity::write_unsynced(&identity_path, &self.identity)?;
        paths.extend([identity_path, self.layout.highest_repository()]);
        paths.extend(durable::shard_directories(&replica).map(Path::to_owned));
        Ok(paths)
    }

    fn rename(&self) -> Result<Vec<PathBuf>, RpcError> {
        let id = self.identity.repository;
        let replica = self.layout.repository(id);
        disk::rename_no_replace(&self.staged, &replica).map_err(|error| match error.kind() {
            std::io::ErrorKind::AlreadyExists => exists_error(id),
            _ => disk::io_error("cannot rename into place", &replica, &error),
        })?;
        Ok(disk::parents(&self.staged, &replica))
    }
}

fn tree_paths(tree: &Path) -> Result<Vec<PathBuf>, RpcError> {
    disk::paths_to_sync(tree).map_err(|error| disk::io_error("cannot list", tree, &error))
}

pub(super) fn staging_path(layout: &RootLayout, id: RepositoryId, kind: &str) -> PathBuf {
    layout.staging().join(format!("{id}-{kind}.git"))
}

/// Creates an empty repository. Syncs nothing, because the tree is synced once when it is complete.
fn init_repository(path: &Path, format: ObjectFormat) -> Result<(), RpcError> {
    disk::create_directories_unsynced(path)?;
    for directory in ["objects", "objects/info", "objects/pack", "refs", "refs/heads", "refs/tags"]
    {
        let directory = path.join(directory);
        fs::create_dir_all(&directory)
            .map_err(|error| disk::io_error("cannot create", &directory, &error))?;
    }
    let files = [("HEAD", "ref: refs/heads/main\n"), ("config", sanitize::config_text(format))];
    for (name, text) in files {
        let file = path.join(name);
        fs::write(&file, text).map_err(|error| disk::io_error("cannot write", &file, &error))?;
    }
    Ok(())
}

/// Deletes everything except the listed files that do not exceed their listed size. Returns the
/// bytes kept.
///
/// `listed` maps the paths in the current manifest to their sizes. Everything else is recreated:
/// refs, configuration, files from another source and git's temporary files.
pub(super) fn retain_listed(
    staging: &Path,
    listed: &BTreeMap<String, ByteSize>,
) -> Result<ByteSize, RpcError> {
    let mut kept = ByteSize::ZERO;
    for name in disk::list_names_if_exists(staging)? {
        if name != "objects" {
            remove(&staging.join(name))?;
        }
    }

    for directory in disk::list_names_if_exists(&staging.join("objects"))? {
        let relative = format!("objects/{directory}");
        let path = staging.join(&relative);
        if !fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.is_dir()) {
            remove(&path)?;
            continue;
        }
        for name in disk::list_names(&path)? {
            kept += retain_file(staging, &format!("{relative}/{name}"), listed)?;
        }
    }
    Ok(kept)
}

fn retain_file(
    staging: &Path,
    name: &str,
    listed: &BTreeMap<String, ByteSize>,
) -> Result<ByteSize, RpcError> {
    let path = staging.join(name);
    let bytes = fs::symlink_metadata(&path)
        .ok()
        // A download must never append to a shared file, or pass it off as a new copy.
        .filter(|metadata| metadata.is_file() && metadata.nlink() == 1)
        .map(|metadata| ByteSize::new(metadata.len()));
    let max_bytes = listed.get(name).filter(|_| packs::is_object_path(name)).copied();
    match (bytes, max_bytes) {
        (Some(bytes), Some(max_bytes)) if bytes <= max_bytes => Ok(bytes),
        _ => remove(&path).map(|()| ByteSize::ZERO),
    }
}

fn remove(path: &Path) -> Result<(), RpcError> {
    if fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir()) {
        return disk::remove_tree(path);
    }
    fs::remove_file(path).map_err(|error| disk::io_error("cannot remove", path, &error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::wire::RpcErrorCode;

    #[test]
    fn keeps_only_listed_files_within_their_size() {
        let temp = tempfile::tempdir().unwrap();
        let hash = "0123456789abcdef0123456789abcdef01234567";
        let [half, long, other] =
            ["pack", "idx", "rev"].map(|end| format!("objects/pack/pack-{hash}.{end}"));
        let loose = format!("objects/ab/{}", &hash[2..]);
        for (name, bytes) in [
            (half.as_str(), 50),
            (&long, 101),
            (&other, 1),
            (&loose, 10),
            ("objects/pack/tmp_pack_1", 7),
            ("objects/info/alternates", 7),
            ("refs/heads/main", 41),
            ("config", 9),
        ] {
            fs::create_dir_all(temp.path().join(name).parent().unwrap()).unwrap();
            fs::write(temp.path().join(name), vec![1; bytes]).unwrap();
        }
        std::os::unix::fs::symlink("/etc", temp.path().join("objects/cd")).unwrap();
        let listed = [(half.clone(), 100), (long, 100), (loose.clone(), 10)]
            .into_iter()
            .map(|(path, bytes)| (path, ByteSize::new(bytes)))
            .collect();
        assert_eq!(retain_listed(temp.path(), &listed).unwrap(), ByteSize::new(60));
        let remaining = disk::list_names(&temp.path().join("objects/pack")).unwrap();
        assert_eq!(remaining, [half.rsplit_once('/').unwrap().1]);
        assert!(temp.path().join(loose).is_file() && Path::new("/etc").is_dir());
        assert_eq!(disk::list_names(temp.path()).unwrap(), ["objects"]);
        assert!(!temp.path().join("objects/cd").exists());
    }

    #[test]
    fn everything_but_empty_directories_is_synced_before_the_rename() {
        let root = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(root.path());
        for number in [8, 7] {
            let id = RepositoryId(number);
            let staging =
                StagingDir::create_blocking(&layout, id, "copy", ObjectFormat::Sha1).unwrap();
            let publication = Publication {
                layout: layout.clone(),
                identity: ReplicaIdentity {
                    repository: id,
                    name: "a/b".into(),
                    object_format: ObjectFormat::Sha1,
                    replication_factor: 3,
                    version: 1,
                },
                staged: staging.path().to_owned(),
                is_durable: false,
            };
            // An earlier power failure may have left an empty identity file.
            if number == 7 {
                durable::create_shard(&layout.identity(id)).unwrap();
                fs::write(layout.identity(id), "").unwrap();
            }
            let shard = layout.repositories().join(format!("00/0{number}"));
            let staged = ["", "HEAD", "config", "objects", "refs"];
            let mut expected = staged.map(|name| staging.path().join(name)).to_vec();
            expected.extend([layout.identity(id), layout.highest_repository(), shard.clone()]);
            expected.extend([layout.repositories().join("00"), layout.repositories()]);
            expected.sort();
            let mut paths = publication.prepare().unwrap();
            paths.sort();
            assert_eq!(paths, expected);
            assert_eq!(identity::read(&layout.identity(id)).as_ref(), Some(&publication.identity));
            assert_eq!(identity::highest_id(&layout).unwrap(), RepositoryId(8));
            assert!(!layout.repository(id).exists());

            assert_eq!(publication.rename().unwrap(), [shard, layout.staging()]);
            assert_eq!(publication.prepare().unwrap_err().code, RpcErrorCode::Exists);
        }
    }

    #[test]
    fn does_not_resume_a_file_with_other_links() {
        let temp = tempfile::tempdir().unwrap();
        let staging = temp.path().join("staging");
        let name = format!("objects/pack/pack-{:040}.pack", 1);
        fs::create_dir_all(staging.join("objects/pack")).unwrap();
        fs::write(temp.path().join("shared"), "x").unwrap();
        fs::hard_link(temp.path().join("shared"), staging.join(&name)).unwrap();
        let listed = BTreeMap::from([(name.clone(), ByteSize::new(2))]);
        assert_eq!(retain_listed(&staging, &listed).unwrap(), ByteSize::ZERO);
        assert!(!staging.join(name).exists());
    }

    #[test]
    fn missing_directory_keeps_nothing() {
        let temp = tempfile::tempdir().unwrap();
        assert_eq!(
            retain_listed(&temp.path().join("none"), &BTreeMap::new()).unwrap(),
            ByteSize::ZERO
        );
    }

    #[test]
    fn unreadable_directory_is_an_error() {
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join("objects"), "").unwrap();
        assert!(retain_listed(temp.path(), &BTreeMap::new()).is_err());
    }
}
