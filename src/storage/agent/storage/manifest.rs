//! The source side of an initial transfer: lists object files, pins them against deletion and opens
//! them.
//!
//! A pin is an in-memory lease. A restarted agent deletes nothing until transfers have had time to
//! pin again. An unreleased pin ends early when a higher epoch shows that its holder is stale.

use super::{derived, packs, replica_dir};
use crate::disk;
use crate::store::ReplicaStore;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use trued_model::Timestamp;
use trued_model::grant::{Action, Grant};
use trued_model::id::RepositoryId;
use trued_model::wire::{Manifest, ManifestBase, RpcError, RpcErrorCode};
use trued_runtime::clock;

/// Lifetime of a pin unless it is renewed.
const PIN_TTL: Duration = Duration::from_mins(15);
/// Maximum number of pins. Exceeds every transfer concurrency limit.
const MAX_PINS: usize = 10_000;

/// Pins by repository path and pin ID.
static PINS: Mutex<BTreeMap<(PathBuf, String), TransferPin>> = Mutex::new(BTreeMap::new());
static NEXT_PIN_ID: AtomicU64 = AtomicU64::new(0);

/// The owner of a transfer pin.
#[derive(Debug, Clone, Copy)]
pub enum PinOwner {
    /// The repair attempt with this epoch.
    Attempt(i64),
    /// The push recovery with this push epoch.
    Recovery(i64),
    /// A reader without an epoch.
    Reader,
}

impl From<&Grant> for PinOwner {
    fn from(grant: &Grant) -> Self {
        match (grant.action, grant.epoch) {
            (Action::Repair, Some(epoch)) => Self::Attempt(epoch),
            (Action::RecoverPush, Some(epoch)) => Self::Recovery(epoch),
            _ => Self::Reader,
        }
    }
}

/// A lease that prevents the deletion of a replica's object files.
struct TransferPin {
    owner: PinOwner,
    expires_at: Timestamp,
}

/// Lists the files of an initial transfer and pins them against deletion.
pub async fn pin(
    store: &ReplicaStore,
    id: RepositoryId,
    owner: PinOwner,
) -> Result<Manifest, RpcError> {
    let replica = replica_dir::open(store, id).await?;
    let now = clock::now();
    let pin = format!("{:x}-{:x}", now.as_millis(), NEXT_PIN_ID.fetch_add(1, Ordering::Relaxed));
    {
        // Wait for a running deletion, which would remove listed files.
        let mut reader_pin = store.pins.read(id).await;
        reader_pin.block_deletion().await;
        register(&replica.path, &pin, owner, now)?;
    }

    let path = replica.path.clone();
    match disk::blocking(move || list_files(&path)).await {
        Ok(objects) => {
            let files = objects.files;
            let base = objects.base.map(|base| ManifestBase { spec: base.spec, pack: base.pack });
            Ok(Manifest { pin, until: now + PIN_TTL, object_format: replica.format, files, base })
        }
        Err(error) => {
            PINS.lock().remove(&(replica.path, pin));
            Err(error)
        }
    }
}

/// Lists the files that a copy of the replica needs. Blocks.
pub(super) fn list_files(repository: &Path) -> Result<packs::ObjectListing, RpcError> {
    if std::fs::symlink_metadata(repository.join("objects/info/alternates")).is_ok() {
        let message = "the replica borrows objects from another repository and cannot be copied";
        return Err(RpcError::new(RpcErrorCode::Corrupt, message));
    }
    // The packs are listed last, so that they cover the commit-graph.
    let indexes = derived::list_indexes(repository);
    // A salvage needs what remains, and every other destination checks the connectivity.
    let mut objects = packs::scan_readable(repository)?;
    // A transfer downloads the indexes first, before the source replaces them.
    objects.files.splice(..0, indexes);
    Ok(objects)
}

/// Whether a manifest may list this path.
pub(super) fn is_listable(path: &str) -> bool {
    packs::is_object_path(path) || derived::is_index_path(path)
}

fn register(path: &Path, pin: &str, owner: PinOwner, now: Timestamp) -> Result<(), RpcError> {
    let mut pins = PINS.lock();
    pins.retain(|_, lease| lease.expires_at > now);
    if pins.len() >= MAX_PINS {
        return Err(RpcError::new(
            RpcErrorCode::Busy,
            "too many concurrent transfers from this fileserver",
        ));
    }
    pins.insert(
        (path.to_path_buf(), pin.to_owned()),
        TransferPin { owner, expires_at: now + PIN_TTL },
    );
    Ok(())
}

/// Whether a transfer has pinned this replica. If so, none of its files may be deleted.
pub fn is_pinned(store: &ReplicaStore, id: RepositoryId, now: Timestamp) -> bool {
    let path = store.layout.repository(id);
    PINS.lock()
        .iter()
        .any(|((pinned_path, _), lease)| *pinned_path == path && lease.expires_at > now)
}

/// Opens an object file. This indicates an active transfer, so it also renews the repository's
/// pins.
///
/// # Errors
/// Returns `NotFound` for any path that a manifest cannot list.
pub async fn open_file(
    store: &ReplicaStore,
    id: RepositoryId,
    path: &str,
) -> Result<(tokio::fs::File, u64), RpcError> {
    let not_found = || {
        RpcError::new(
            RpcErrorCode::NotFound,
            format!("repository {id} has no object file {path:?}"),
        )
    };
    if !is_listable(path) {
        return Err(not_found());
    }
    let repository = store.layout.repository(id);
    let full_path = repository.join(path);
    renew_pins(store, id, clock::now());

    let is_file =
        tokio::fs::symlink_metadata(&full_path).await.is_ok_and(|metadata| metadata.is_file());
    if !is_file {
        return Err(not_found());
    }
    let file = tokio::fs::File::open(&full_path).await.map_err(|_| not_found())?;
    let size = file
        .metadata()
        .await
        .map_err(|error| disk::io_error("cannot read", &full_path, &error))?
        .len();
    Ok((file, size))
}

/// Extends a repository's unexpired pins. Returns the new expiry time, or `None` if there are none.
pub fn renew_pins(store: &ReplicaStore, id: RepositoryId, now: Timestamp) -> Option<Timestamp> {
    let repository = store.layout.repository(id);
    let expires_at = now + PIN_TTL;
    let mut renewed = None;
    for ((pinned_path, _), lease) in PINS.lock().iter_mut() {
        if *pinned_path == repository && lease.expires_at > now {
            lease.expires_at = expires_at;
            renewed = Some(expires_at);
        }
    }
    renewed
}

/// Releases a transfer pin.
pub fn release_pin(store: &ReplicaStore, id: RepositoryId, pin: &str) -> Result<(), RpcError> {
    let key = (store.layout.repository(id), pin.to_owned());
    match PINS.lock().remove(&key) {
        Some(_) => Ok(()),
        None => Err(RpcError::new(RpcErrorCode::NotFound, format!("pin {pin:?} does not exist"))),
    }
}

/// Releases pins taken under lower repair or push epochs than these. A crashed transfer never
/// releases its pin, and the result of one with a stale epoch would be discarded.
pub fn release_stale_pins(store: &ReplicaStore, id: RepositoryId, repair: i64, push: i64) {
    let repository = store.layout.repository(id);
    let is_stale = |owner| match owner {
        PinOwner::Attempt(epoch) => epoch < repair,
        PinOwner::Recovery(epoch) => epoch < push,
        PinOwner::Reader => false,
    };
    PINS.lock()
        .retain(|(pinned_path, _), lease| *pinned_path != repository || !is_stale(lease.owner));
}
