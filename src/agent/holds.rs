//! Coordinates the deletion of replaced packs with readers and pushes.
//!
//! A busy replica is never idle, so deletion waits only for readers that started before the new
//! packs were installed. Later readers find every object in the new packs, as they do after
//! `git repack -d`. Ref updates and deletion exclude each other. Transfers of whole files are
//! protected by the leases in `content::manifest`.

use crate::model::id::RepositoryId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// How long a deletion waits for a prepared push. New readers queue behind it meanwhile.
const GATE_TIMEOUT: Duration = Duration::from_millis(500);

/// State of the replicas that are currently in use.
#[derive(Debug, Default)]
pub(super) struct Holds {
    slots: Mutex<HashMap<RepositoryId, Weak<Slot>>>,
}

#[derive(Debug)]
struct Slot {
    holds: Arc<Holds>,
    id: RepositoryId,
    /// Locked exclusively during a deletion.
    gate: Arc<RwLock<()>>,
    counts: Mutex<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    /// Incremented whenever packs are replaced.
    generation: u64,
    current_readers: usize,
    earlier_readers: usize,
    deletions: u64,
}

/// Registers a reader until dropped.
#[derive(Debug)]
pub(super) struct Hold {
    gate: Option<OwnedRwLockReadGuard<()>>,
    slot: Arc<Slot>,
    generation: u64,
    deletions: u64,
}

/// Permission to delete replaced packs, until dropped.
#[derive(Debug)]
pub(super) struct Deletion {
    _gate: OwnedRwLockWriteGuard<()>,
    _slot: Arc<Slot>,
}

impl Holds {
    /// Registers a reader, after waiting for a deletion in progress.
    pub(super) async fn read(self: &Arc<Self>, id: RepositoryId) -> Hold {
        let slot = self.slot(id);
        let _gate = slot.gate.read().await;
        let mut counts = lock(&slot.counts);
        counts.current_readers += 1;
        Hold {
            gate: None,
            slot: Arc::clone(&slot),
            generation: counts.generation,
            deletions: counts.deletions,
        }
    }

    /// Records that new packs are installed. The readers running now block the next deletion.
    pub(super) fn packs_replaced(self: &Arc<Self>, id: RepositoryId) {
        let slot = self.slot(id);
        let mut counts = lock(&slot.counts);
        counts.generation += 1;
        counts.earlier_readers += std::mem::take(&mut counts.current_readers);
    }

    /// Starts a deletion. Returns `None` if an earlier reader or a prepared push prevents it.
    pub(super) async fn delete(self: &Arc<Self>, id: RepositoryId) -> Option<Deletion> {
        let slot = self.slot(id);
        if lock(&slot.counts).earlier_readers > 0 {
            return None;
        }
        let gate = tokio::time::timeout(GATE_TIMEOUT, Arc::clone(&slot.gate).write_owned()).await.ok()?;
        lock(&slot.counts).deletions += 1;
        Some(Deletion { _gate: gate, _slot: slot })
    }

    fn slot(self: &Arc<Self>, id: RepositoryId) -> Arc<Slot> {
        let mut slots = lock(&self.slots);
        slots.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let slot = Arc::new(Slot {
                holds: Arc::clone(self),
                id,
                gate: Arc::default(),
                counts: Mutex::default(),
            });
            slots.insert(id, Arc::downgrade(&slot));
            slot
        })
    }
}

impl Hold {
    /// Prevents all deletion until this hold is dropped. Returns whether a deletion has run since
    /// the hold was created, in which case unreachable objects may be gone.
    pub(super) async fn block_deletion(&mut self) -> bool {
        if self.gate.is_none() {
            self.gate = Some(Arc::clone(&self.slot.gate).read_owned().await);
        }
        lock(&self.slot.counts).deletions != self.deletions
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut counts = lock(&self.slot.counts);
        if counts.generation == self.generation {
            counts.current_readers -= 1;
        } else {
            counts.earlier_readers -= 1;
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut slots = lock(&self.holds.slots);
        // A new slot may have taken this one's place already.
        if slots.get(&self.id).is_some_and(|slot| slot.strong_count() == 0) {
            slots.remove(&self.id);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    const ID: RepositoryId = RepositoryId(7);

    #[tokio::test]
    async fn deletion_waits_only_for_readers_that_predate_the_new_packs() {
        let holds = Arc::new(Holds::default());
        let (one, two) = (holds.read(ID).await, holds.read(ID).await);
        holds.packs_replaced(ID);
        let later = holds.read(ID).await;
        drop(one);
        assert!(holds.delete(ID).await.is_none());
        assert!(holds.delete(RepositoryId(8)).await.is_some(), "other replicas are unaffected");
        drop(two);
        assert!(holds.delete(ID).await.is_some());
        drop(later);
        assert!(lock(&holds.slots).is_empty());
    }

    #[tokio::test]
    async fn ref_updates_and_deletion_exclude_each_other() {
        let holds = Arc::new(Holds::default());
        let mut push = holds.read(ID).await;
        let deletion = holds.delete(ID).await.unwrap();
        assert!(holds.read(ID).now_or_never().is_none());
        assert!(push.block_deletion().now_or_never().is_none());
        drop(deletion);
        assert!(push.block_deletion().await, "the push must recheck its objects");
        assert!(holds.delete(ID).await.is_none());
        assert!(!holds.read(ID).await.block_deletion().await);
    }
}
