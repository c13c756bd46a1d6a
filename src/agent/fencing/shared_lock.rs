//! Shared locks on a repository's lock file: one per writer in this agent and one per git process
//! that a writer starts.
//!
//! The first writer briefly takes the lock exclusively, which proves that no git process of a
//! previous agent remains. Later writers skip this check while a shared lock is held, because each
//! writer awaits its own git processes.
//!
//! A rejected import must leave nothing behind. The lock file is therefore deleted with the last
//! shared lock if neither a repository nor an epoch journal exists. No new lock can be taken
//! meanwhile, and a remaining git process prevents the deletion.

use super::super::root::open_lock;
use super::{RepositorySlot, lock};
use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// Number of shared locks held by this agent's writers.
#[derive(Debug, Default)]
pub(super) struct SharedLockCount(Mutex<usize>);

/// One writer's shared lock, released on drop.
#[derive(Debug)]
pub(super) struct SharedLock {
    slot: Arc<RepositorySlot>,
    file: File,
    transient: Option<TransientLock>,
}

/// A lock file that is deleted on release unless a related path exists.
#[derive(Debug)]
pub(super) struct TransientLock {
    pub(super) lock: PathBuf,
    /// The repository and its epoch journal.
    pub(super) keep_if_present: [PathBuf; 2],
}

impl Drop for SharedLock {
    fn drop(&mut self) {
        let mut count = lock(&self.slot.shares.0);
        *count -= 1;
        if let Some(transient) = self.transient.as_ref().filter(|_| *count == 0)
            && transient.keep_if_present.iter().all(|path| is_absent(path))
            && try_lock_exclusive(&self.file).unwrap_or(false)
        {
            // Ignore errors: a leftover empty lock file is harmless.
            let _ = std::fs::remove_file(&transient.lock);
        }
    }
}

fn is_absent(path: &Path) -> bool {
    std::fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Takes a shared lock. Returns `None` if a git process of a previous agent holds one.
pub(super) fn acquire(slot: &Arc<RepositorySlot>, path: &Path, transient: Option<TransientLock>) -> io::Result<Option<SharedLock>> {
    let mut count = lock(&slot.shares.0);
    let file = open_lock(path)?;
    if *count == 0 && !try_lock_exclusive(&file)? {
        return Ok(None);
    }
    flock(&file, FlockOperation::NonBlockingLockShared)?;
    *count += 1;
    Ok(Some(SharedLock { slot: Arc::clone(slot), file, transient }))
}

/// Takes a shared lock only if there is no other holder.
pub(super) fn acquire_if_idle(slot: &Arc<RepositorySlot>, path: &Path, transient: Option<TransientLock>) -> io::Result<Option<SharedLock>> {
    if *lock(&slot.shares.0) > 0 { Ok(None) } else { acquire(slot, path, transient) }
}

fn try_lock_exclusive(file: &File) -> io::Result<bool> {
    match flock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
        Err(error) => Err(error.into()),
    }
}
