//! Stores a [`RemovalMarker`] next to a replica. Only `trued inventory import` acts on it.

use super::disk;
use crate::inventory::fingerprint::contents_if_readable;
use crate::store::ReplicaStore;
use trued_model::contents::RemovalMarker;
use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

/// Makes comparing and replacing a marker atomic. Removals are rare, so one lock covers all
/// repositories.
static WRITE_LOCK: Mutex<()> = Mutex::new(());

/// Returns the marker, or `None` if it is absent or corrupt.
pub(crate) async fn read(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<Option<RemovalMarker>, RpcError> {
    let path = store.layout.removal_marker(id);
    disk::blocking(move || read_file(&path)).await
}

/// Stores the marker durably, unless a newer one exists or the replica is gone.
pub(crate) async fn write(
    store: &ReplicaStore,
    id: RepositoryId,
    marker: RemovalMarker,
) -> Result<(), RpcError> {
    let (path, replica) = (store.layout.removal_marker(id), store.layout.repository(id));
    disk::blocking(move || {
        let _guard = WRITE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let exists = replica.try_exists().map_err(|error| disk::io_error("cannot read", &replica, &error))?;
        if !exists || read_file(&path)?.is_some_and(|stored| stored.changed_at > marker.changed_at) {
            return Ok(());
        }
        let json = serde_json::to_vec(&marker).map_err(|error| {
            RpcError::new(RpcErrorCode::Failed, format!("cannot encode a removal marker: {error}"))
        })?;
        disk::write_atomic(&path, &json)
    })
    .await
}

fn read_file(path: &Path) -> Result<Option<RemovalMarker>, RpcError> {
    let json = contents_if_readable(std::fs::read(path)).map_err(|error| disk::io_error("cannot read", path, &error))?;
    Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
}
