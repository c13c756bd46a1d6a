//! The [`RemovalMarker`] next to each replica. Only `trued inventory rebuild` acts on it.

use crate::disk::{self, contents_if_readable};
use crate::store::ReplicaStore;
use parking_lot::Mutex;
use std::path::Path;
use trued_model::contents::RemovalMarker;
use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Makes comparing and replacing a marker atomic. Removals are rare, so one lock covers all
/// repositories.
static MARKER_LOCK: Mutex<()> = Mutex::new(());

/// Returns the marker, or `None` if it is absent or corrupt.
pub(crate) async fn read_removal_marker(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<Option<RemovalMarker>, RpcError> {
    let path = store.layout.removal_marker(id);
    disk::blocking(move || read_marker_file(&path)).await
}

/// Stores the marker durably, unless a newer one exists or the replica is gone.
pub(crate) async fn write_removal_marker(
    store: &ReplicaStore,
    id: RepositoryId,
    marker: RemovalMarker,
) -> Result<(), RpcError> {
    let path = store.layout.removal_marker(id);
    let replica = store.layout.repository(id);
    disk::blocking(move || {
        let _guard = MARKER_LOCK.lock();
        let exists = replica
            .try_exists()
            .map_err(|error| disk::io_error("cannot read", &replica, &error))?;
        if !exists
            || read_marker_file(&path)?.is_some_and(|stored| stored.changed_at > marker.changed_at)
        {
            return Ok(());
        }

        let json = serde_json::to_vec(&marker).map_err(|error| {
            RpcError::new(RpcErrorCode::Failed, format!("cannot encode a removal marker: {error}"))
        })?;
        disk::write_atomic(&path, &json)
    })
    .await
}

fn read_marker_file(path: &Path) -> Result<Option<RemovalMarker>, RpcError> {
    let json = contents_if_readable(std::fs::read(path))
        .map_err(|error| disk::io_error("cannot read", path, &error))?;
    Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
}
