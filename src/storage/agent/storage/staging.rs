//! A replica under construction. It is invisible to readers and is either installed atomically or
//! removed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::{ManifestFile, ReplicaIdentity, RpcError, RpcErrorCode};

use super::{disk, identity, packs, sanitize};
use crate::store::ReplicaStore;

/// A staging directory. Removed on drop unless it was installed or is kept for resumption.
#[derive(Debug)]
pub(super) struct StagingDir {
    path: PathBuf,
    remove_on_drop: bool,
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
        let staging = Self { path: staging_path(store, id, kind), remove_on_drop: true };
        let path = staging.path.clone();
        disk::blocking(move || {
            disk::remove_tree(&path)?;
            init_repository(&path, format)
        })
        .await?;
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
        let staging = Self { path: staging_path(store, id, kind), remove_on_drop: false };
        let path = staging.path.clone();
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
        let path = staging_path(store, id, kind);
        if !path.is_dir() {
            return Self::begin(store, id, kind, format).await;
        }
        let staging = Self { path: path.clone(), remove_on_drop: false };
        // The earlier request did not sync `config`, so a power failure may have emptied it.
        disk::blocking(move || sanitize::restore_config(&path, format)).await?;
        Ok(staging)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory for a later request.
    pub(super) fn keep(mut self) {
        self.remove_on_drop = false;
    }

    /// Writes the identity file and renames the repository into place. The caller must call
    /// [`Self::sync`] first. Returns `Exists` if a replica is already there.
    pub(super) async fn publish(
        mut self,
        store: &ReplicaStore,
        identity: &ReplicaIdentity,
    ) -> Result<(), RpcError> {
        let from = self.path.clone();
        let to = store.layout.repository(identity.repository);
        let layout = store.layout.clone();
        let identity = identity.clone();
        disk::blocking(move || {
            if let Some(parent) = to.parent() {
                create_unsynced(parent)?;
                disk::sync_ancestors(layout.root(), parent)?;
            }
            if fs::symlink_metadata(&to).is_ok() {
                return Err(exists_error(identity.repository));
            }

            identity::record_id(&layout, identity.repository)?;
            identity::write(&layout.identity(identity.repository), &identity)?;
            disk::rename_no_replace(&from, &to).map_err(|error| match error.kind() {
                std::io::ErrorKind::AlreadyExists => exists_error(identity.repository),
                _ => disk::io_error("cannot rename into place", &to, &error),
            })
        })
        .await?;
        self.remove_on_drop = false;
        Ok(())
    }

    /// Syncs all files and directories.
    pub(super) async fn sync(&self) -> Result<(), RpcError> {
        let path = self.path.clone();
        disk::blocking(move || disk::sync_tree(&path)).await
    }

    /// Removes the directory on a blocking thread.
    pub(super) async fn discard(mut self) {
        self.remove_on_drop = false;
        let path = self.path.clone();
        // On failure, the repository's next transfer removes it.
        let _ = disk::blocking(move || disk::remove_tree(&path)).await;
    }
}

fn staging_path(store: &ReplicaStore, id: RepositoryId, kind: &str) -> PathBuf {
    store.layout.staging().join(format!("{id}-{kind}.git"))
}

fn exists_error(id: RepositoryId) -> RpcError {
    RpcError::new(
        RpcErrorCode::Exists,
        format!("repository {id} already exists on this fileserver"),
    )
}

/// Creates a private directory and its ancestors without syncing them.
fn create_unsynced(path: &Path) -> Result<(), RpcError> {
    let created = crate::durable::private_directory().recursive(true).create(path);
    created.map_err(|error| disk::io_error("cannot create", path, &error))
}

/// Creates an empty repository. Syncs nothing, because the tree is synced once when it is complete.
fn init_repository(path: &Path, format: ObjectFormat) -> Result<(), RpcError> {
    create_unsynced(path)?;
    for directory in ["objects/info", "objects/pack", "refs/heads", "refs/tags"] {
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
        .filter(fs::Metadata::is_file)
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
