//! Permanent deletion of a replica.
//!
//! Only quarantined replicas are deleted. A live replica is first renamed into quarantine, so that
//! readers never see a partial one. The metadata file is deleted last, so that an interrupted purge
//! can be identified and retried. Purging needs no free space and therefore works on a full disk.

use super::{disk, quarantine};
use crate::store::ReplicaStore;
use trued_model::id::RepositoryId;
use trued_model::wire::{PurgeResponse, PurgeRequest, PurgeTarget, RpcError, RpcErrorCode};

/// Deletes the requested replica. Succeeds if it does not exist.
pub(super) async fn purge(
    store: &ReplicaStore,
    id: RepositoryId,
    request: &PurgeRequest,
) -> Result<PurgeResponse, RpcError> {
    let path = match &request.target {
        PurgeTarget::Quarantined { path } => Some(path.clone()),
        PurgeTarget::Place { reason } => {
            quarantine::reject_if_ahead(&store.layout, id, request.version)?;
            quarantine::move_to_quarantine(store, id, reason, quarantine::Disposition::Purge).await?.path
        }
    };
    let layout = store.layout.clone();
    let response = disk::blocking(move || {
        quarantine::remove_identity(&layout, id)?;
        let Some(path) = path else { return Ok(PurgeResponse { existed: false, bytes: 0 }) };
        let name = quarantine::entry_name(&path, id).ok_or_else(|| {
            let message = format!("{path:?} is not a quarantined replica of repository {id}");
            RpcError::new(RpcErrorCode::BadRequest, message)
        })?;
        let replica = layout.quarantine().join(name);
        let existed = std::fs::symlink_metadata(&replica).is_ok();
        let bytes = if existed { disk::usage(&replica) } else { 0 };
        disk::remove_tree(&replica)?;
        let metadata_path = replica.with_extension("json");
        match std::fs::remove_file(&metadata_path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(disk::io_error("cannot remove", &metadata_path, &error));
            }
            _ => {}
        }
        if existed {
            disk::sync_directory(&layout.quarantine())?;
        }
        Ok(PurgeResponse { existed, bytes })
    })
    .await?;
    store.record_write(id).await;
    Ok(response)
}
