//! The source's side of a first copy: the list of object files, held against deletion, and the files themselves.
//!
//! A hold is a lease in memory: an agent that restarts deletes nothing before copies had time to ask again. One that
//! nobody gave back ends sooner when a higher epoch shows that its holder's turn is over.

use super::{disk, opened, packs};
use crate::agent::store::Store;
use crate::clock;
use crate::model::Millis;
use crate::model::grant::{Action, Grant};
use crate::model::id::RepositoryId;
use crate::model::wire::{Manifest, Refusal, RefusalCode};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// How long a hold lasts unless it is asked for again.
const LEASE: Millis = 15 * 60 * 1000;
/// Holds at once: more than any limit on copies allows.
const MOST: usize = 10_000;

/// Holds by repository's path and name.
static HOLDS: Mutex<BTreeMap<(PathBuf, String), Lease>> = Mutex::new(BTreeMap::new());
static NUMBER: AtomicU64 = AtomicU64::new(0);

/// For whom files are held.
#[derive(Debug, Clone, Copy)]
pub enum Holder {
    /// The attempt of this repair epoch.
    Attempt(i64),
    /// Whoever settles a push under this push epoch.
    Settler(i64),
    /// Somebody whom no epoch ends.
    Reader,
}

impl From<&Grant> for Holder {
    fn from(grant: &Grant) -> Self {
        match (grant.action, grant.epoch) {
            (Action::Repair, Some(epoch)) => Self::Attempt(epoch),
            (Action::Settle, Some(epoch)) => Self::Settler(epoch),
            _ => Self::Reader,
        }
    }
}

struct Lease {
    holder: Holder,
    until: Millis,
}

/// Lists what a first copy takes, and holds it.
pub(super) async fn hold(store: &Store, id: RepositoryId, holder: Holder) -> Result<Manifest, Refusal> {
    let copy = opened::open(store, id).await?;
    let now = clock::now();
    let hold = format!("{now:x}-{:x}", NUMBER.fetch_add(1, Ordering::Relaxed));
    {
        // Not amid a deletion: what is listed then would be gone.
        let mut reading = store.holds.read(id).await;
        reading.block_deletion().await;
        note(&copy.path, &hold, holder, now)?;
    }
    let path = copy.path.clone();
    let listed = disk::blocking(move || {
        if std::fs::symlink_metadata(path.join("objects/info/alternates")).is_ok() {
            let message = "it borrows objects from another repository: a copy of it would not stand alone";
            return Err(Refusal::new(RefusalCode::Damaged, message));
        }
        packs::scan(&path)
    })
    .await;
    match listed {
        Ok(objects) => {
            Ok(Manifest { hold, until: now + LEASE, object_format: copy.format, files: objects.files })
        }
        Err(refusal) => {
            holds().remove(&(copy.path, hold));
            Err(refusal)
        }
    }
}

fn note(path: &std::path::Path, hold: &str, holder: Holder, now: Millis) -> Result<(), Refusal> {
    let mut holds = holds();
    holds.retain(|_, lease| lease.until > now);
    if holds.len() >= MOST {
        return Err(Refusal::new(RefusalCode::Busy, "too many copies are being made from here"));
    }
    holds.insert((path.to_path_buf(), hold.to_owned()), Lease { holder, until: now + LEASE });
    Ok(())
}

fn holds() -> std::sync::MutexGuard<'static, BTreeMap<(PathBuf, String), Lease>> {
    HOLDS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether somebody copies from this repository now: nothing of it may be deleted.
pub(super) fn is_held(store: &Store, id: RepositoryId, now: Millis) -> bool {
    let path = store.layout.repository(id);
    holds().iter().any(|((held, _), lease)| *held == path && lease.until > now)
}

/// Opens one file. Whoever reads files is copying: holds of the repository go on, as they do while its bytes move.
pub(super) async fn open_file(
    store: &Store,
    id: RepositoryId,
    path: &str,
) -> Result<(tokio::fs::File, u64), Refusal> {
    let not_found =
        || Refusal::new(RefusalCode::NotFound, format!("repository {id} has no file {path:?} to copy"));
    if !packs::is_object_path(path) {
        return Err(not_found());
    }
    let repository = store.layout.repository(id);
    let full = repository.join(path);
    renew(store, id, clock::now());
    let is_file = tokio::fs::symlink_metadata(&full).await.is_ok_and(|metadata| metadata.is_file());
    if !is_file {
        return Err(not_found());
    }
    let file = tokio::fs::File::open(&full).await.map_err(|_| not_found())?;
    let size = file.metadata().await.map_err(|error| disk::refusal("cannot read", &full, &error))?.len();
    Ok((file, size))
}

/// Holds of a repository that are not over go on. Until when; none: there are none.
pub(super) fn renew(store: &Store, id: RepositoryId, now: Millis) -> Option<Millis> {
    let (repository, end) = (store.layout.repository(id), now + LEASE);
    let mut renewed = None;
    for ((held, _), lease) in holds().iter_mut() {
        if *held == repository && lease.until > now {
            lease.until = end;
            renewed = Some(end);
        }
    }
    renewed
}

/// Ends a hold.
pub(super) fn release(store: &Store, id: RepositoryId, hold: &str) -> Result<(), Refusal> {
    let key = (store.layout.repository(id), hold.to_owned());
    match holds().remove(&key) {
        Some(_) => Ok(()),
        None => Err(Refusal::new(RefusalCode::NotFound, format!("there is no hold {hold:?}"))),
    }
}

/// Ends the holds that were taken under lower epochs than these.
pub(super) fn release_before(store: &Store, id: RepositoryId, repair: i64, push: i64) {
    let repository = store.layout.repository(id);
    let is_over = |holder| match holder {
        Holder::Attempt(epoch) => epoch < repair,
        Holder::Settler(epoch) => epoch < push,
        Holder::Reader => false,
    };
    holds().retain(|(held, _), lease| *held != repository || !is_over(lease.holder));
}
