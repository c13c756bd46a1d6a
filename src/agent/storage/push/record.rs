//! The record of a prepared push. It is persisted before the vote and used to recover from a crash
//! during the commit.

use super::super::disk;
use crate::store::ReplicaStore;
use trued_model::checksum::Checksum;
use trued_model::id::RepositoryId;
use trued_model::wire::push::RefCommand;
use trued_model::wire::{RpcError, RpcErrorCode};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;

/// The persisted state of a prepared push.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PushRecord {
    /// The push epoch.
    pub(super) epoch: i64,
    /// The repository version that the push is based on.
    pub(super) base_version: i64,
    /// Ref checksum before the push.
    pub(super) before: Checksum,
    /// Ref checksum after the push.
    pub(super) after: Checksum,
    /// The ref updates.
    pub(super) commands: Vec<RefCommand>,
}

impl PushRecord {
    /// Writes the record and syncs it and its directory.
    pub(super) async fn save(&self, store: &ReplicaStore, id: RepositoryId) -> Result<(), RpcError> {
        let encode_error =
            |error| RpcError::new(RpcErrorCode::Failed, format!("cannot encode the push record: {error}"));
        let text =
            serde_json::to_vec(self).map_err(|error: serde_json::Error| encode_error(error.to_string()))?;
        let (root, directory) = (store.layout.root().to_path_buf(), store.layout.prepared_pushes());
        let path = store.layout.prepared_push(id);
        disk::blocking(move || {
            disk::create_directories(&root, &directory)?;
            disk::write_atomic(&path, &text)
        })
        .await
    }

    /// Reads a repository's record. Returns `None` if it is missing or unreadable.
    pub(super) async fn load(store: &ReplicaStore, id: RepositoryId) -> Result<Option<Self>, RpcError> {
        let path = store.layout.prepared_push(id);
        disk::blocking(move || {
            let text = fs::read(&path).ok();
            Ok(text.and_then(|text| serde_json::from_slice(&text).ok()))
        })
        .await
    }

    /// Deletes the record after the push has ended. Not synced, because recovering a finished push
    /// has no effect.
    pub(super) async fn remove(store: &ReplicaStore, id: RepositoryId) -> Result<(), RpcError> {
        let path = store.layout.prepared_push(id);
        disk::blocking(move || match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(disk::io_error("cannot remove", &path, &error))
            }
            _ => Ok(()),
        })
        .await
    }
}

/// Lists the repositories in which a previous agent left a prepared push. Deletes partially written
/// records.
///
/// # Errors
/// Returns `Failed`.
pub async fn interrupted_pushes(store: &ReplicaStore) -> Result<Vec<RepositoryId>, RpcError> {
    let directory = store.layout.prepared_pushes();
    disk::blocking(move || {
        let mut ids = Vec::new();
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let id = name.to_str().and_then(|name| name.strip_suffix(".json")?.parse().ok());
            match id {
                Some(id) => ids.push(RepositoryId(id)),
                None => drop(fs::remove_file(entry.path())),
            }
        }
        ids.sort_unstable();
        Ok(ids)
    })
    .await
}
