//! Packs refs that pushes left loose. Each vote reads all refs, and reading hundreds of thousands
//! of files would exceed the vote timeout.

use super::super::objects::{self, GitContext};
use super::super::{disk, replica_dir};
use crate::store::ReplicaStore;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcError;
use std::fs;
use std::path::Path;
use tokio_util::sync::CancellationToken;

/// Whether a replica has more loose refs than the limit.
///
/// # Errors
/// Returns `Failed`.
pub async fn has_too_many_loose_refs(store: &ReplicaStore, id: RepositoryId, limit: usize) -> Result<bool, RpcError> {
    let references = store.layout.repository(id).join("refs");
    disk::blocking(move || Ok(count(&references, limit) > limit)).await
}

/// Packs a replica's refs. The caller must have exclusive access to them.
///
/// # Errors
/// Returns `NotFound`, `Corrupt`, `Cancelled` or `Failed`.
pub async fn pack_loose_refs(store: &ReplicaStore, id: RepositoryId, cancel: &CancellationToken) -> Result<(), RpcError> {
    let replica = replica_dir::open(store, id).await?;
    let as_expected = super::prepare::is_as_expected(store, id).await?;
    let lock = store.layout.lock(id);
    let context = GitContext { git: &store.git, repository: &replica.path, lock: Some(&lock), cancel, on_progress: None };
    let packed = objects::pack_refs(context).await;
    // Record the change as expected even if packing was interrupted.
    super::commit::record_in_inventory(store, id, as_expected, 0).await;
    packed
}

/// Counts the files under a directory, stopping once the limit is exceeded.
fn count(directory: &Path, limit: usize) -> usize {
    let mut found = 0;
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if found > limit {
            break;
        }
        let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
        found += if is_directory { count(&entry.path(), limit - found) } else { 1 };
    }
    found
}
