//! Coordinates the deletion of replaced packs with readers and pushes.
//!
//! A busy replica is never idle, so deletion waits only for readers that started before the new
//! packs were installed. Later readers find every object in the new packs, as they do after `git
//! repack -d`. Ref updates and deletion exclude each other. Transfers of whole files are protected
//! by the leases in [`super::transfer_pins`].
//!
//! A client decides how long its request takes, so a purge evicts the pins of clients. An evicted
//! read must stop, because it could still send the purged objects. An evicted push continues: it
//! repeats its connectivity check after a deletion.

use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_model::id::RepositoryId;

/// How long a deletion waits for a prepared push. New readers queue behind it meanwhile.
const GATE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a purge lets a client's request continue. Replicas are purged one after the other.
const EVICTION_GRACE: Duration =
    if cfg!(test) { Duration::from_millis(200) } else { Duration::from_secs(2) };
const EVICTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// State of the replicas that are currently in use.
#[derive(Debug, Default)]
pub(crate) struct PackPins {
    slots: Mutex<HashMap<RepositoryId, Weak<PinSlot>>>,
}

/// Pin state of one replica. Exists only while a pin or deletion refers to it.
#[derive(Debug)]
struct PinSlot {
    pins: Arc<PackPins>,
    id: RepositoryId,
    /// Locked exclusively during a deletion.
    gate: Arc<RwLock<()>>,
    readers: Mutex<Readers>,
}

/// Who holds a pin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PinHolder {
    /// Work of trued itself. It is never evicted.
    Server,
    /// Work on the packs for a client.
    Client,
    /// A response to a client. It needs no pack, but may contain purged objects.
    Response,
}

/// Readers of one replica, numbered in the order in which they started.
#[derive(Debug, Default)]
struct Readers {
    /// The holder of each pin, and the token that its eviction cancels.
    active: BTreeMap<u64, (PinHolder, CancellationToken)>,
    next_number: u64,
    /// Readers with a lower number started before the packs were last replaced.
    first_current: u64,
    /// Number of deletions that dropped objects, including replacements of the whole replica.
    deletions: u64,
}

impl Readers {
    fn need_replaced_packs(&self) -> bool {
        let mut earlier = self.active.range(..self.first_current);
        earlier.any(|(_, (holder, _))| *holder != PinHolder::Response)
    }
}

/// Registers a reader until dropped.
#[derive(Debug)]
pub(crate) struct PackPin {
    gate: Option<OwnedRwLockReadGuard<()>>,
    slot: Arc<PinSlot>,
    number: u64,
    deletions: u64,
    eviction: CancellationToken,
}

/// Permission to delete replaced packs, until dropped.
#[derive(Debug)]
pub(crate) struct DeletionGuard {
    _gate: OwnedRwLockWriteGuard<()>,
    slot: Arc<PinSlot>,
}

impl PackPins {
    /// Registers work of trued itself, after waiting for a deletion in progress.
    pub(crate) async fn read(self: &Arc<Self>, id: RepositoryId) -> PackPin {
        self.read_as(id, PinHolder::Server).await
    }

    /// Registers a reader. One that needs packs first waits for a deletion in progress.
    pub(crate) async fn read_as(self: &Arc<Self>, id: RepositoryId, holder: PinHolder) -> PackPin {
        let slot = self.slot(id);
        let _gate = if holder == PinHolder::Response { None } else { Some(slot.gate.read().await) };
        let mut readers = slot.readers.lock();
        let number = readers.next_number;
        readers.next_number += 1;
        let eviction = CancellationToken::new();
        readers.active.insert(number, (holder, eviction.clone()));
        let deletions = readers.deletions;
        PackPin { gate: None, slot: Arc::clone(&slot), number, deletions, eviction }
    }

    /// Records that new packs are installed. The readers running now block the next deletion.
    pub(crate) fn packs_replaced(self: &Arc<Self>, id: RepositoryId) {
        let slot = self.slot(id);
        let mut readers = slot.readers.lock();
        readers.first_current = readers.next_number;
    }

    /// Gives the clients that are being served now a moment to finish, and evicts the rest.
    pub(crate) async fn evict_clients(self: &Arc<Self>, id: RepositoryId) {
        let slot = self.slot(id);
        let first_later = slot.readers.lock().next_number;
        let is_due = |number: u64, holder| number < first_later && holder != PinHolder::Server;
        let has_clients = || {
            let readers = slot.readers.lock();
            readers.active.iter().any(|(number, (holder, _))| is_due(*number, *holder))
        };
        let deadline = Instant::now() + EVICTION_GRACE;
        while has_clients() && Instant::now() < deadline {
            tokio::time::sleep(EVICTION_POLL_INTERVAL).await;
        }
        slot.readers.lock().active.retain(|number, (holder, eviction)| {
            let is_evicted = is_due(*number, *holder);
            if is_evicted {
                eviction.cancel();
            }
            !is_evicted
        });
    }

    /// Records that a new copy takes the replica's place. It may lack unreachable objects that an
    /// uploaded push depends on.
    pub(crate) fn replica_replaced(self: &Arc<Self>, id: RepositoryId) {
        let slot = self.slot(id);
        slot.readers.lock().deletions += 1;
    }

    /// Starts a deletion. Returns `None` if an earlier reader or a prepared push prevents it.
    pub(crate) async fn delete(self: &Arc<Self>, id: RepositoryId) -> Option<DeletionGuard> {
        let slot = self.slot(id);
        if slot.readers.lock().need_replaced_packs() {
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
            readers: Mutex::default(),
        });
        slots.insert(id, Arc::downgrade(&slot));
        slot
    }
}

impl DeletionGuard {
    /// Records that the deleted packs may hold the last copy of unreachable objects.
    pub(crate) fn drops_objects(&self) {
        self.slot.readers.lock().deletions += 1;
    }
}

impl PackPin {
    /// Prevents all deletion until this pin is dropped.
    pub(crate) async fn block_deletion(&mut self) {
        if self.gate.is_none() {
            self.gate = Some(Arc::clone(&self.slot.gate).read_owned().await);
        }
    }

    /// Lets replaced packs be deleted, because the reader has opened all that it needs.
    pub(crate) fn release_packs(&self) {
        if let Some((holder, _)) = self.slot.readers.lock().active.get_mut(&self.number) {
            *holder = PinHolder::Response;
        }
    }

    /// Returns the token that is cancelled when a purge evicts this pin.
    pub(crate) fn eviction(&self) -> CancellationToken {
        self.eviction.clone()
    }

    /// Whether unreachable objects may have been deleted since the pin was created.
    pub(crate) fn objects_were_dropped(&self) -> bool {
        self.slot.readers.lock().deletions != self.deletions
    }
}

impl Drop for PackPin {
    fn drop(&mut self) {
        self.slot.readers.lock().active.remove(&self.number);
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

    #[tokio::test(start_paused = true)]
    async fn eviction_ends_the_pins_of_clients_but_not_those_of_the_server() {
        let pins = Arc::new(PackPins::default());
        let server = pins.read(ID).await;
        let push = pins.read_as(ID, PinHolder::Client).await;
        let response = pins.read_as(ID, PinHolder::Response).await;
        pins.packs_replaced(ID);
        let later = async {
            tokio::time::sleep(EVICTION_GRACE / 2).await;
            assert!(!push.eviction().is_cancelled(), "a short request may finish");
            pins.read_as(ID, PinHolder::Client).await
        };
        let ((), later) = tokio::join!(pins.evict_clients(ID), later);
        let evicted = [&server, &push, &response, &later].map(|pin| pin.eviction().is_cancelled());
        assert_eq!(evicted, [false, true, true, false]);

        assert!(pins.delete(ID).await.is_none());
        drop(server);
        pins.delete(ID).await.unwrap().drops_objects();
        assert!(push.objects_were_dropped(), "the push must recheck its objects");
    }

    #[tokio::test]
    async fn a_response_does_not_delay_a_deletion() {
        let pins = Arc::new(PackPins::default());
        let _response = pins.read_as(ID, PinHolder::Response).await;
        pins.packs_replaced(ID);
        assert!(pins.delete(ID).await.is_some());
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
