//! Deletes a repository's unreachable objects from this fileserver, together with every other copy
//! of the repository that the agent has kept.

use super::repack::{self, Purpose};
use crate::disk;
use crate::disk::layout::{INGEST_SUFFIX, RootLayout};
use crate::replica::fetch_cache::Scope;
use crate::replica::store::{OperationContext, ReplicaStore};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};
use trued_model::id::RepositoryId;
use trued_model::wire::{PruneRequest, PruneResponse, RpcError};

/// Prunes the replica, if the database has one here, and then deletes quarantined replicas,
/// unfinished transfers, ref backups and what the base cache has from the repository. The repack
/// reads every reachable object, so a replica that lacks one fails before its quarantined copy is
/// deleted.
///
/// # Errors
/// Like [`repack`](super::repack()). Returns `Busy` if a transfer still uses the old packs.
pub async fn prune(
    store: &ReplicaStore,
    id: RepositoryId,
    request: &PruneRequest,
    work: &OperationContext,
) -> Result<PruneResponse, RpcError> {
    let repack = match &request.keep {
        Some(keep) => Some(repack::run(store, id, Purpose::Purge(keep), work).await?),
        None => None,
    };
    // Reads that began before the deletion may have the old packs open, or a cached response.
    store.cache.invalidate(id, Scope::Objects);
    store.pins.evict_clients(id).await;
    store.cache.recoded.remove(id);

    let layout = store.layout.clone();
    let bases = Arc::clone(&store.bases);
    let lfs = Arc::clone(&store.lfs);
    disk::blocking(move || {
        let quarantined = remove_leftovers(&layout, id)?;
        if repack.is_none() {
            lfs.delete_all(id)?;
        }
        // This comes last, because the leftovers may link a base.
        bases.forget_source(id)?;
        let orphan = repack.is_none() && fs::symlink_metadata(layout.repository(id)).is_ok();
        Ok(PruneResponse { repack, quarantined, orphan })
    })
    .await
}

/// Returns the number of quarantined replicas that were deleted.
fn remove_leftovers(layout: &RootLayout, id: RepositoryId) -> Result<usize, RpcError> {
    remove_entries(&layout.staging(), id)?;
    for day in list(&layout.ref_backups())? {
        remove_entries(&day, id)?;
    }
    remove_entries(&layout.quarantine(), id)
}

/// Deletes the entries named `<id>-…`, except the objects of running pushes. Returns the number
/// of directories among them.
fn remove_entries(directory: &Path, id: RepositoryId) -> Result<usize, RpcError> {
    let prefix = format!("{id}-");
    let paths = list(directory)?.into_iter().filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(&prefix) && !name.ends_with(INGEST_SUFFIX)
    });
    let (trees, files): (Vec<_>, Vec<_>) = paths.partition(|path| path.is_dir());

    for tree in &trees {
        disk::remove_tree(tree)?;
        disk::sync(directory)?;
    }
    disk::remove_files(&files)?;
    Ok(trees.len())
}

fn list(directory: &Path) -> Result<Vec<PathBuf>, RpcError> {
    let paths = fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| entry.map(|entry| entry.path())).collect());
    match paths {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        paths => paths.map_err(|error| disk::io_error("cannot list", directory, &error)),
    }
}
