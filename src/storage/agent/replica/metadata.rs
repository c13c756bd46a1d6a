//! Reads a replica's refs, their checksum and its identity, and updates the identity.

use super::fetch_cache::Scope;
use super::git_dir;
use super::store::ReplicaStore;
use crate::disk::{self, identity};
use std::sync::Arc;
use trued_git::refs::RefSnapshot;
use trued_model::id::RepositoryId;
use trued_model::wire::push::RefSelection;
use trued_model::wire::{ChecksumResponse, ReplicaIdentity, RpcError, RpcErrorCode};

/// Computes the checksum of a replica's refs.
pub async fn checksum(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<ChecksumResponse, RpcError> {
    let layout = store.layout.clone();
    let key = store.key.clone();
    let response = disk::blocking(move || {
        let replica = git_dir::open_blocking(&layout, id)?;
        let refs = RefSnapshot::read(&replica.path, replica.format)?;
        let checksum = refs.checksum(&key, replica.format);
        Ok(ChecksumResponse {
            checksum,
            refs: refs.count(),
            journal_version: replica.version,
            record_version: super::inventory::read_record_version(&layout, id)
                .map_err(|error| disk::io_error("cannot read", &layout.record(id), &error))?,
            has_lfs_objects: layout.lfs_objects(id).is_dir(),
        })
    })
    .await?;

    // The caller may declare these refs authoritative, even if this agent did not write them.
    store.cache.invalidate(id, Scope::Tags);
    store.refs.expire(id);
    Ok(response)
}

/// Reads a replica's identity file. Returns `None` if it is missing or corrupt.
pub async fn read_identity(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<Option<ReplicaIdentity>, RpcError> {
    let identity_path = store.layout.identity(id);
    disk::blocking(move || identity::try_read(&identity_path)).await
}

/// Rewrites a replica's identity file, for example after a rename. Preserves the highest committed
/// version.
pub async fn update_identity(
    store: &ReplicaStore,
    id: RepositoryId,
    new: ReplicaIdentity,
) -> Result<(), RpcError> {
    git_dir::open(store, id).await?;
    let identity_path = store.layout.identity(id);
    disk::blocking(move || {
        let before = identity::try_read(&identity_path)?;
        let version = before.as_ref().map_or(new.version, |before| before.version);
        let new = ReplicaIdentity { version, ..new };
        if before.as_ref() == Some(&new) {
            return Ok(());
        }
        match identity::committed(&identity_path)? {
            Some(identity::Committed::Push(state)) => {
                identity::write_commit(&identity_path, &new, state.checksum)
            }
            _ => identity::write(&identity_path, &new),
        }
    })
    .await
}

/// Returns the highest repository ID ever stored on this fileserver.
pub async fn highest_repository_id(store: &ReplicaStore) -> Result<RepositoryId, RpcError> {
    let layout = store.layout.clone();
    let present = store.inventory.highest();
    disk::blocking(move || Ok(identity::highest_id(&layout)?.max(present))).await
}

/// Returns HEAD and all refs in the text format of [`wire`](trued_model::wire).
pub async fn list_refs(store: &ReplicaStore, id: RepositoryId) -> Result<Vec<u8>, RpcError> {
    let replica = git_dir::open(store, id).await?;
    disk::blocking(move || Ok(RefSnapshot::read(&replica.path, replica.format)?.to_text())).await
}

/// Like [`list_refs`], but omits damaged refs instead of failing.
pub async fn list_readable_refs(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<Vec<u8>, RpcError> {
    let replica = git_dir::open(store, id).await?;
    disk::blocking(move || Ok(RefSnapshot::read_remains(&replica.path, replica.format)?.to_text()))
        .await
}

/// Returns the response to a [`RefSelection`].
pub async fn select_refs(
    store: &ReplicaStore,
    id: RepositoryId,
    selection: RefSelection,
) -> Result<Vec<u8>, RpcError> {
    let source = git_dir::open(store, id).await?.ref_source(store, id);
    let cache = Arc::clone(&store.refs);
    let inventory = Arc::clone(&store.inventory);
    disk::blocking(move || {
        let (checksum, refs) = cache.select(&source, &selection).inspect_err(|error| {
            if error.code == RpcErrorCode::Corrupt {
                inventory.flag(id);
            }
        })?;
        let checksum = serde_json::to_vec(&checksum).map_err(|error| {
            RpcError::new(RpcErrorCode::Failed, format!("cannot encode a checksum: {error}"))
        })?;
        Ok([checksum, b"\n".to_vec(), refs.to_text()].concat())
    })
    .await
}
