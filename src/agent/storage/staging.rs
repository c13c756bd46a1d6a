//! A replica under construction. It is invisible to readers and is either installed atomically or
//! removed.

use super::{disk, sanitize, identity, partial_transfer};
use crate::store::ReplicaStore;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::{ReplicaIdentity, ManifestFile, RpcError, RpcErrorCode};
use std::fs;
use std::path::{Path, PathBuf};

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
        let (path, root) = (staging.path.clone(), store.layout.root().to_path_buf());
        disk::blocking(move || {
            disk::remove_tree(&path)?;
            disk::create_directories(&root, &path)?;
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
    ) -> Result<(Self, i64), RpcError> {
        let staging = Self { path: staging_path(store, id, kind), remove_on_drop: false };
        let (path, root) = (staging.path.clone(), store.layout.root().to_path_buf());
        let listed = files.iter().map(|file| (file.path.clone(), file.bytes)).collect();
        let kept = disk::blocking(move || {
            let kept = partial_transfer::retain_listed(&path, &listed)?;
            disk::create_directories(&root, &path)?;
            init_repository(&path, format)?;
            Ok(kept)
        })
        .await?;
        Ok((staging, kept))
    }

    /// Opens a directory kept by an earlier request, if it exists.
    pub(super) fn resume(store: &ReplicaStore, id: RepositoryId, kind: &str) -> Option<Self> {
        let path = staging_path(store, id, kind);
        path.is_dir().then_some(Self { path, remove_on_drop: false })
    }

    /// Returns the directory's path.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory for a later request.
    pub(super) fn keep(mut self) {
        self.remove_on_drop = false;
    }

    /// Syncs the repository, writes its identity file and renames it into place. Returns `Exists`
    /// if a replica is already there.
    pub(super) async fn publish(mut self, store: &ReplicaStore, identity: &ReplicaIdentity) -> Result<(), RpcError> {
        self.sync().await?;
        let (from, to) = (self.path.clone(), store.layout.repository(identity.repository));
        let (root, identity_path) = (store.layout.root().to_path_buf(), store.layout.identity(identity.repository));
        let identity = identity.clone();
        disk::blocking(move || {
            if let Some(parent) = to.parent() {
                disk::create_directories(&root, parent)?;
                disk::sync_ancestors(&root, parent)?;
            }
            if fs::symlink_metadata(&to).is_ok() {
                return Err(exists_error(identity.repository));
            }
            identity::write(&identity_path, &identity)?;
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
        let _ = disk::blocking(move || disk::remove_tree(&path)).await;
    }
}

fn staging_path(store: &ReplicaStore, id: RepositoryId, kind: &str) -> PathBuf {
    store.layout.staging().join(format!("{id}-{kind}.git"))
}

fn exists_error(id: RepositoryId) -> RpcError {
    RpcError::new(RpcErrorCode::Exists, format!("repository {id} already exists on this fileserver"))
}

fn init_repository(path: &Path, format: ObjectFormat) -> Result<(), RpcError> {
    for directory in ["objects/info", "objects/pack", "refs/heads", "refs/tags"] {
        let directory = path.join(directory);
        fs::create_dir_all(&directory).map_err(|error| disk::io_error("cannot create", &directory, &error))?;
    }
    let head = path.join("HEAD");
    fs::write(&head, "ref: refs/heads/main\n")
        .map_err(|error| disk::io_error("cannot write", &head, &error))?;
    sanitize::restore_config(path, format).map(drop)
}
