//! Coordinates the deletion of replaced packs with readers and pushes.
//!
//! A busy replica is never idle, so deletion waits only for readers that started before the new
//! packs were installed. Later readers find every object in the new packs, as they do after `git
//! repack -d`. Ref updates and deletion exclude each other. Transfers of whole files are protected
//! by the leases in [`crate::transfer_pins`].

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use trued_model::id::RepositoryId;

/// How long a deletion waits for a prepared push. New readers queue behind it meanwhile.
const GATE_TIMEOUT: Duration = Duration::from_millis(500);

/// State of the replicas that are currently in use.
#[derive(Debug, Default)]
pub(super) struct PackPins {
    slots: Mutex<HashMap<RepositoryId, Weak<PinSlot>>>,
}

/// Pin state of one replica. Exists only while a pin or deletion refers to it.
#[derive(Debug)]
struct PinSlot {
    pins: Arc<PackPins>,
    id: RepositoryId,
    /// Locked exclusively during a deletion.
    gate: Arc<RwLock<()>>,
    counts: Mutex<ReaderCounts>,
}

/// Readers of one replica, split by whether they started before its packs were last replaced.
#[derive(Debug, Default)]
struct ReaderCounts {
    /// Incremented whenever packs are replaced.
    generation: u64,
    current_readers: usize,
    earlier_readers: usize,
    /// Number of deletions that dropped objects, including replacements of the whole replica.
    deletions: u64,
}

/// Registers a reader until dropped.
#[derive(Debug)]
pub(super) struct PackPin {
    gate: Option<OwnedRwLockReadGuard<()>>,
    slot: Arc<PinSlot>,
    generation: u64,
    deletions: u64,
}

/// Permission to delete replaced packs, until dropped.
#[derive(Debug)]
pub(super) struct DeletionGuard {
    _gate: OwnedRwLockWriteGuard<()>,
    slot: Arc<PinSlot>,
}

impl PackPins {
    /// Registers a reader, after waiting for a deletion in progress.
    pub(super) async fn read(self: &Arc<Self>, id: RepositoryId) -> PackPin {
        let slot = self.slot(id);
        let _gate = slot.gate.read().await;
        let mut counts = slot.counts.lock();
        counts.current_readers += 1;
        PackPin {
            gate: None,
            slot: Arc::clone(&slot),
            generation: counts.generation,
            deletions: counts.deletions,
        }
    }

    /// Records that new packs are installed. The readers running now block the next deletion.
    pub(super) fn packs_replaced(self: &Arc<Self>, id: RepositoryId) {
        let slot = self.slot(id);
        let mut counts = slot.counts.lock();
        counts.generation += 1;
        counts.earlier_readers += std::mem::take(&mut counts.current_readers);
    }

    /// Records that a new copy takes the replica's place. It may lack unreachable objects that an
    /// uploaded push depends on.
    pub(super) fn replica_replaced(self: &Arc<Self>, id: RepositoryId) {
        let slot = self.slot(id);
        slot.counts.lock().deletions += 1;
    }

    /// Starts a deletion. Returns `None` if an earlier reader or a prepared push prevents it.
    pub(super) async fn delete(self: &Arc<Self>, id: RepositoryId) -> Option<DeletionGuard> {
        let slot = self.slot(id);
        if slot.counts.lock().earlier_readers > 0 {
            return None;
        }
        let gate =
            tokio::time::timeout(GATE_TIMEOUT, Arc::clone(&slot.gate).write_owned()).await.ok()?;
        Some(DeletionGuard { _gate: gate, slot })
    }

    fn slot(self: &Arc<Self>, id: RepositoryId) -> Arc<PinSlot> {
        let mut slots = self.slots.lock();
        if let Some(slot) = slots.get(&id).and_then(Weak::upgrade) {
            return slot;
        }
        let slot = Arc::new(PinSlot {
            pins: Arc::clone(self),
            id,
            gate: Arc::default(),
            counts: Mutex::default(),
        });
        slots.insert(id, Arc::downgrade(&slot));
        slot
    }
}

impl DeletionGuard {
    /// Records that the deleted packs may hold the last copy of unreachable objects.
    pub(super) fn drops_objects(&self) {
        self.slot.counts.lock().deletions += 1;
    }
}

impl PackPin {
    /// Prevents all deletion until this pin is dropped.
    pub(super) async fn block_deletion(&mut self) {
        if self.gate.is_none() {
            self.gate = Some(Arc::clone(&self.slot.gate).read_owned().await);
        }
    }

    /// Whether unreachable objects may have been deleted since the pin was created.
    pub(super) fn objects_were_dropped(&self) -> bool {
        self.slot.counts.lock().deletions != self.deletions
    }
}

impl Drop for PackPin {
    fn drop(&mut self) {
        let mut counts = self.slot.counts.lock();
        if counts.generation == self.generation {
            counts.current_readers -= 1;
        } else {
            counts.earlier_readers -= 1;
        }
    }
}

impl Drop for PinSlot {
    fn drop(&mut self) {
        let mut slots = self.pins.slots.lock();
        // A new slot may have taken this one's place already.
        if slots.get(&self.id).is_some_and(|slot| slot.strong_count() == 0) {
            slots.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    const ID: RepositoryId = RepositoryId(7);

    #[tokio::test]
    async fn deletion_waits_only_for_readers_that_predate_the_new_packs() {
        let pins = Arc::new(PackPins::default());
        let one = pins.read(ID).await;
        let two = pins.read(ID).await;
        pins.packs_replaced(ID);
        let later = pins.read(ID).await;
        drop(one);
        assert!(pins.delete(ID).await.is_none());
        assert!(pins.delete(RepositoryId(8)).await.is_some(), "other replicas are unaffected");
        drop(two);
        assert!(pins.delete(ID).await.is_some());
        drop(later);
        assert!(pins.slots.lock().is_empty());
    }

    #[tokio::test]
    async fn ref_updates_and_deletion_exclude_each_other() {
        let pins = Arc::new(PackPins::default());
        let mut push = pins.read(ID).await;
        let deletion = pins.delete(ID).await.unwrap();
        assert!(pins.read(ID).now_or_never().is_none());
        assert!(push.block_deletion().now_or_never().is_none());
        drop(deletion);
        push.block_deletion().await;
        assert!(pins.delete(ID).await.is_none());
    }

    #[tokio::test]
    async fn only_earlier_pins_report_dropped_objects() {
        let pins = Arc::new(PackPins::default());
        let push = pins.read(ID).await;
        drop(pins.delete(ID).await.unwrap());
        assert!(!push.objects_were_dropped(), "a merge keeps every object");
        pins.delete(ID).await.unwrap().drops_objects();
        assert!(push.objects_were_dropped(), "the push must recheck its objects");
        assert!(!pins.read(ID).await.objects_were_dropped());
    }
}
