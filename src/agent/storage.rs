//! Operations on stored replicas: checksums, verification, replication and import.
//!
//! Callers have already checked the grant and epoch, and hold the repository's write lock for any
//! change. New replicas are built in staging and installed atomically. Replaced or corrupt replicas
//! are quarantined, never deleted.

mod derived;
mod disk;
pub(super) mod identity;
mod import;
mod inspect;
mod manifest;
mod objects;
mod pack_moves;
pub(super) mod pack_verifier;
mod packs;
mod peer;
mod prune;
mod push;
mod quarantine;
pub(crate) mod ref_check;
mod ref_writer;
mod repack;
mod replica_dir;
mod replicate;
mod resync;
mod salvage;
mod sanitize;
mod scrub;
mod staging;
mod verify;

pub use self::inspect::inspect;
pub use self::manifest::PinOwner;
pub use self::prune::prune;
pub use self::push::{
    PreparedPush, SeverityError, StagedObjects, ingest, interrupted_pushes, pack_loose_refs,
    prepare, recover_push, severities,
};
pub use self::repack::geometric::{has_too_many_packs, merge_small_packs};

use super::store::{OperationContext, ReplicaStore, SourceReplica};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::io::AsyncRead;
use trued_git::refs::RefSnapshot;
use trued_model::Timestamp;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::push::RefSelection;
use trued_model::wire::{
    ChecksumResponse, CopyResponse, ImportRequest, ImportResponse, Manifest, PackResponse,
    PurgeRequest, PurgeResponse, QuarantinePage, QuarantineRequest, QuarantineResponse,
    RepackResponse, ReplicaIdentity, ReplicateRequest, ResyncRequest, RpcError, RpcErrorCode,
    SalvageRequest, VerifyResponse,
};

/// Computes the checksum of a replica's refs.
///
/// # Errors
/// Returns `NotFound` or `Corrupt`.
pub async fn checksum(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<ChecksumResponse, RpcError> {
    let replica = replica_dir::open(store, id).await?;
    let format = replica.format;
    let identity_path = store.layout.identity(id);
    let (refs, journal_version) = disk::blocking(move || {
        let version = identity::version(&identity_path)?;
        Ok((RefSnapshot::read(&replica.path, replica.format)?, version))
    })
    .await?;
    // The caller may declare these refs authoritative, even if this agent did not write them.
    store.cache.invalidate(id, crate::fetch_cache::Scope::Tags);
    store.refs.expire(id);
    store.ref_checks.forget(id);
    let checksum = refs.checksum(&store.key, format);
    Ok(ChecksumResponse { checksum, refs: refs.count(), journal_version })
}

/// Computes a replica's checksum and checks its pack trailers. A corrupt or missing replica is
/// reported in the response, not as an error.
///
/// # Errors
/// Returns `Cancelled` or `Failed`.
pub async fn verify(
    store: &ReplicaStore,
    id: RepositoryId,
    work: &OperationContext,
) -> Result<VerifyResponse, RpcError> {
    verify::verify(store, id, work).await
}

/// Checks every object of a replica at a throttled rate. Corruption is reported in the response,
/// not as an error.
///
/// # Errors
/// Returns `Cancelled` or `Failed`.
pub async fn scrub(
    store: &ReplicaStore,
    id: RepositoryId,
    throttle: trued_git::GitThrottle,
    work: &OperationContext,
) -> Result<VerifyResponse, RpcError> {
    scrub::scrub(store, id, throttle, work).await
}

/// Repacks a replica into one pack with a bitmap, a cruft pack and a commit-graph. Nothing that a
/// reader needs is deleted, and unreachable objects are kept for 30 days.
///
/// # Errors
/// Returns `NotFound`, `Corrupt`, `DiskFull`, `Cancelled` or `Failed`. `Failed` includes the case
/// that packs replaced by the last repack cannot be deleted yet.
pub async fn repack(
    store: &ReplicaStore,
    id: RepositoryId,
    work: &OperationContext,
) -> Result<RepackResponse, RpcError> {
    repack::repack(store, id, None, work).await
}

/// Makes a replica match the source. Quarantines and rebuilds it if it cannot be repaired in place.
///
/// # Errors
/// Returns `SourceFailed`, `SourceCorrupt`, `DiskFull`, `Cancelled`, `DatabaseBehind` or `Failed`.
pub async fn resync(
    store: &ReplicaStore,
    id: RepositoryId,
    source: &SourceReplica,
    request: &ResyncRequest,
    work: &OperationContext,
) -> Result<CopyResponse, RpcError> {
    check_same_repository(id, request.identity.repository)?;
    resync::resync(store, source, request, work).await
}

/// Rebuilds the local replica from the valid objects in it and in `sources`, and quarantines the
/// original.
///
/// # Errors
/// `Corrupt` if the replicas together lack the authoritative refs or a reachable object; nothing is
/// changed in that case. `DatabaseBehind` if the local replica is ahead of the database. Also
/// `DiskFull`, `Cancelled` and `Failed`.
pub async fn salvage(
    store: &ReplicaStore,
    sources: &[SourceReplica],
    request: &SalvageRequest,
    work: &OperationContext,
) -> Result<CopyResponse, RpcError> {
    salvage::salvage(store, sources, request, work).await
}

/// Creates a new replica from the source.
///
/// # Errors
/// Returns `Exists`, `SourceFailed`, `SourceCorrupt`, `DiskFull`, `Cancelled` or `Failed`.
pub async fn replicate(
    store: &ReplicaStore,
    id: RepositoryId,
    source: &SourceReplica,
    request: &ReplicateRequest,
    work: &OperationContext,
) -> Result<CopyResponse, RpcError> {
    check_same_repository(id, request.identity.repository)?;
    replicate::replicate(store, source, request, work).await
}

/// Moves a replica into quarantine. Idempotent: a retry returns the quarantine path.
///
/// # Errors
/// Returns `DatabaseBehind` or `Failed`.
pub async fn quarantine(
    store: &ReplicaStore,
    id: RepositoryId,
    request: &QuarantineRequest,
) -> Result<QuarantineResponse, RpcError> {
    quarantine::quarantine_replica(store, id, request).await
}

/// Lists one page of quarantined replicas.
///
/// # Errors
/// Returns `Failed`.
pub async fn list_quarantined(
    store: &ReplicaStore,
    after: String,
    limit: usize,
) -> Result<QuarantinePage, RpcError> {
    quarantine::page(store, after, limit).await
}

/// Permanently deletes a replica.
///
/// # Errors
/// Returns `BadRequest` for an invalid path, `DatabaseBehind` or `Failed`.
pub async fn purge(
    store: &ReplicaStore,
    id: RepositoryId,
    request: &PurgeRequest,
) -> Result<PurgeResponse, RpcError> {
    quarantine::purge(store, id, request).await
}

/// Stages a streamed pack for an import, replacing any earlier one.
///
/// # Errors
/// Returns `Exists`, `DiskFull`, `Cancelled`, or `BadRequest` with git's message.
pub async fn import_pack(
    store: &ReplicaStore,
    id: RepositoryId,
    format: ObjectFormat,
    pack: impl AsyncRead + Send + Unpin,
    work: &OperationContext,
) -> Result<PackResponse, RpcError> {
    import::pack(store, id, format, pack, work).await
}

/// Writes HEAD and refs to a staged import and installs the replica.
///
/// # Errors
/// Returns `Exists` if a replica with different content exists, `BadRequest` or `Failed`.
pub async fn import_finish(
    store: &ReplicaStore,
    id: RepositoryId,
    request: &ImportRequest,
) -> Result<ImportResponse, RpcError> {
    import::finish(store, id, request).await
}

/// Reads a replica's identity file. Returns `None` if it is missing or corrupt.
///
/// # Errors
/// Returns `Failed`.
pub async fn read_identity(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<Option<ReplicaIdentity>, RpcError> {
    let identity_path = store.layout.identity(id);
    disk::blocking(move || identity::try_read(&identity_path)).await
}

/// Rewrites a replica's identity file, for example after a rename. Preserves the highest committed
/// version.
///
/// # Errors
/// Returns `NotFound` or `Failed`.
pub async fn update_identity(
    store: &ReplicaStore,
    id: RepositoryId,
    new: ReplicaIdentity,
) -> Result<(), RpcError> {
    replica_dir::open(store, id).await?;
    let identity_path = store.layout.identity(id);
    disk::blocking(move || {
        let before = identity::try_read(&identity_path)?;
        let version = before.as_ref().map_or(new.version, |before| before.version);
        let new = ReplicaIdentity { version, ..new };
        if before.as_ref() == Some(&new) { Ok(()) } else { identity::write(&identity_path, &new) }
    })
    .await
}

/// Returns the highest repository ID ever stored on this fileserver.
///
/// # Errors
/// Returns `Failed`.
pub async fn highest_repository_id(store: &ReplicaStore) -> Result<RepositoryId, RpcError> {
    let (layout, present) = (store.layout.clone(), store.inventory.highest());
    disk::blocking(move || Ok(identity::highest_id(&layout)?.max(present))).await
}

/// Returns HEAD and all refs in the text format of [`wire`](trued_model::wire).
///
/// # Errors
/// Returns `NotFound` or `Corrupt`.
pub async fn list_refs(store: &ReplicaStore, id: RepositoryId) -> Result<Vec<u8>, RpcError> {
    let replica = replica_dir::open(store, id).await?;
    disk::blocking(move || Ok(RefSnapshot::read(&replica.path, replica.format)?.to_text())).await
}

/// Returns the response to a [`RefSelection`].
///
/// # Errors
/// Returns `NotFound`, `Corrupt` or `Busy`.
pub async fn select_refs(
    store: &ReplicaStore,
    id: RepositoryId,
    selection: RefSelection,
) -> Result<Vec<u8>, RpcError> {
    let source = replica_dir::open(store, id).await?.ref_source(store, id);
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

/// Lists the files of an initial transfer and pins them against deletion.
///
/// # Errors
/// Returns `NotFound`.
pub async fn pin(
    store: &ReplicaStore,
    id: RepositoryId,
    holder: PinOwner,
) -> Result<Manifest, RpcError> {
    manifest::pin(store, id, holder).await
}

/// Opens an object file for transfer.
///
/// # Errors
/// Returns `NotFound` for any path that a manifest cannot list.
pub async fn open_file(
    store: &ReplicaStore,
    id: RepositoryId,
    path: &str,
) -> Result<(tokio::fs::File, u64), RpcError> {
    manifest::open_file(store, id, path).await
}

/// Extends the repository's transfer pins. Returns the new expiry time, or `None` if there are no
/// pins.
#[must_use]
pub fn renew_pins(store: &ReplicaStore, id: RepositoryId, now: Timestamp) -> Option<Timestamp> {
    manifest::renew(store, id, now)
}

/// Releases a transfer pin.
///
/// # Errors
/// Returns `NotFound`.
#[allow(clippy::unused_async, reason = "that pins are kept in memory is an implementation detail")]
pub async fn release_pin(
    store: &ReplicaStore,
    id: RepositoryId,
    pin_id: &str,
) -> Result<(), RpcError> {
    manifest::release(store, id, pin_id)
}

/// Releases pins taken under lower repair or push epochs than these. A crashed transfer never
/// releases its pin, and the result of one with a stale epoch would be discarded.
pub fn release_stale_pins(store: &ReplicaStore, id: RepositoryId, repair: i64, push: i64) {
    manifest::release_stale(store, id, repair, push);
}

/// Whether a transfer has pinned this replica. If so, none of its files may be deleted.
#[must_use]
pub fn is_pinned(store: &ReplicaStore, id: RepositoryId, now: Timestamp) -> bool {
    manifest::is_pinned(store, id, now)
}

/// Returns a replica's directory after making it safe for git: checks for symlinks and replaces a
/// modified `config`.
///
/// # Errors
/// Returns `NotFound` or `Corrupt`.
pub async fn directory(store: &ReplicaStore, id: RepositoryId) -> Result<PathBuf, RpcError> {
    Ok(replica_dir::open(store, id).await?.path)
}

fn check_same_repository(path: RepositoryId, requested: RepositoryId) -> Result<(), RpcError> {
    if path == requested {
        return Ok(());
    }
    Err(RpcError::new(
        RpcErrorCode::BadRequest,
        "the request body and path name different repositories",
    ))
}

#[cfg(test)]
mod tests;
