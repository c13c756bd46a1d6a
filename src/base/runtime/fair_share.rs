//! A semaphore that limits each client to a share of its capacity.
//!
//! Shares are dynamic thresholds, as in shared-buffer switches: a party may hold a multiple of what
//! is still free. A lone client can therefore use most of the capacity, and its share shrinks when
//! others need slots. The rule applies to each user at each address, and with a larger multiple to
//! each user over all addresses. Slots are never taken back.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use trued_model::client::Client;

/// Slots that a user at one address may hold per free slot: 89% of an otherwise unused semaphore.
const CLIENT_FACTOR: usize = 8;
/// Slots that a user may hold over all addresses per free slot: 94%.
const USER_FACTOR: usize = 16;
/// Replaces [`USER_FACTOR`] for an address that holds nothing: 97%. Otherwise two addresses could
/// lock out all other clients of their user, such as all anonymous clients.
const FIRST_SLOT_FACTOR: usize = 32;
/// How long a rejection is reported. Longer than the interval between heartbeats.
const REPORT_FOR: Duration = Duration::from_mins(1);

/// Why a client gets no slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shortage {
    Capacity,
    UserShare,
    ClientShare,
}

impl Shortage {
    pub(crate) fn explain(self, limit: &'static str, client: &Client) -> LimitReached {
        let share_of = match self {
            Self::Capacity => None,
            Self::UserShare => Some(client.user.clone()),
            Self::ClientShare => Some(client.to_string()),
        };
        LimitReached { limit, share_of }
    }
}

/// Returns about how many slots a lone client can get.
pub(crate) const fn largest_share(capacity: usize) -> usize {
    capacity / (CLIENT_FACTOR + 1) * CLIENT_FACTOR
}

/// The rule for one more slot. A user that holds nothing gets any free slot.
const fn check_rule(free: usize, user_holds: usize, client_holds: usize) -> Result<(), Shortage> {
    let user_factor = if client_holds == 0 { FIRST_SLOT_FACTOR } else { USER_FACTOR };
    if free == 0 {
        Err(Shortage::Capacity)
    } else if client_holds >= free.saturating_mul(CLIENT_FACTOR) {
        Err(Shortage::ClientShare)
    } else if user_holds >= free.saturating_mul(user_factor) {
        Err(Shortage::UserShare)
    } else {
        Ok(())
    }
}

/// A rejected request. Its `Display` form is meant for the Git user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitReached {
    /// Name of the limit, usually a configuration key.
    pub limit: &'static str,
    /// The user or client that has used up its share, or `None` if no slot is free.
    pub share_of: Option<String>,
}

impl LimitReached {
    /// Describes the rejection for operators.
    pub fn summary(&self) -> String {
        match &self.share_of {
            Some(party) => format!("{party} has reached its share of {}", self.limit),
            None => format!("{} is reached", self.limit),
        }
    }
}

impl fmt::Display for LimitReached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "too many concurrent requests: {}; try again later", self.summary())
    }
}

impl std::error::Error for LimitReached {}

/// A past rejection, which a process reports as saturation.
#[derive(Debug, Clone)]
pub(crate) struct Rejection {
    at: Instant,
    cause: LimitReached,
}

impl Rejection {
    /// Returns `None` for a client that has only used up its share. Any client can do that, and the
    /// others are still served.
    pub(crate) fn now(cause: &LimitReached) -> Option<Self> {
        cause.share_of.is_none().then(|| Self { at: Instant::now(), cause: cause.clone() })
    }

    pub(crate) fn summary_if_recent(&self) -> Option<String> {
        (self.at.elapsed() < REPORT_FOR).then(|| self.cause.summary())
    }
}

/// The slots that count against a client. Ordered by those of its user first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Holdings {
    user: usize,
    own: usize,
}

/// Counts the slots that each party holds. Parties without slots have no entry.
#[derive(Debug)]
pub(crate) struct Ledger {
    capacity: usize,
    free: usize,
    users: HashMap<String, usize>,
    clients: HashMap<Client, usize>,
}

impl Ledger {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { capacity, free: capacity, users: HashMap::new(), clients: HashMap::new() }
    }

    pub(crate) const fn used(&self) -> usize {
        self.capacity - self.free
    }

    /// Changes the capacity, but not to less than what is in use.
    pub(crate) fn resize(&mut self, capacity: usize) {
        let used = self.used();
        self.capacity = capacity.max(used);
        self.free = self.capacity - used;
    }

    /// Unauthenticated clients have no user in common.
    fn holdings(&self, client: &Client) -> Holdings {
        let own = self.clients.get(client).copied().unwrap_or(0);
        let user = match self.users.get(&client.user) {
            Some(&held) if !client.user.is_empty() => held,
            _ => own,
        };
        Holdings { user, own }
    }

    /// Applies the rule to the last of `count` further slots.
    pub(crate) fn check(&self, client: &Client, count: usize) -> Result<(), Shortage> {
        let Holdings { user, own } = self.holdings(client);
        let earlier = count.saturating_sub(1);
        let free = self.free.saturating_sub(earlier);
        check_rule(free, user.saturating_add(earlier), own.saturating_add(earlier))
    }

    pub(crate) fn take(&mut self, client: &Client, count: usize) {
        self.free -= count;
        *self.users.entry(client.user.clone()).or_default() += count;
        *self.clients.entry(client.clone()).or_default() += count;
    }

    pub(crate) fn release(&mut self, client: &Client, count: usize) {
        self.free += count;
        subtract(&mut self.users, &client.user, count);
        subtract(&mut self.clients, client, count);
    }
}

fn subtract<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: &K, count: usize) {
    match counts.get_mut(key) {
        Some(held) if *held > count => *held -= count,
        _ => {
            counts.remove(key);
        }
    }
}

#[derive(Debug)]
struct State {
    /// `slots` exceeds this after a reduction, until enough of them are released.
    capacity: usize,
    slots: Ledger,
    /// Places in the queue, which are shared by the same rule.
    places: Ledger,
    /// Waiting requests, oldest first. The rule allows none of them.
    queue: Vec<Waiter>,
    last_rejection: Option<Rejection>,
}

#[derive(Debug)]
struct Waiter {
    client: Client,
    granted: Arc<Notify>,
}

impl State {
    /// Grants free slots to waiters, starting with those that hold the fewest.
    fn grant_to_waiters(&mut self) {
        self.slots.resize(self.capacity);
        loop {
            let waiters = self.queue.iter().map(|waiter| &waiter.client).enumerate();
            let next = waiters
                .filter(|(_, client)| self.slots.check(client, 1).is_ok())
                .min_by_key(|(_, client)| self.slots.holdings(client));
            let Some((index, _)) = next else { return };
            let Waiter { client, granted } = self.queue.remove(index);
            self.places.release(&client, 1);
            self.slots.take(&client, 1);
            granted.notify_one();
        }
    }

    fn queue_position(&self, granted: &Arc<Notify>) -> Option<usize> {
        self.queue.iter().position(|waiter| Arc::ptr_eq(&waiter.granted, granted))
    }
}

/// A bounded resource that clients share. Clones refer to the same slots.
#[derive(Debug, Clone)]
pub struct FairSemaphore {
    limit: &'static str,
    state: Arc<Mutex<State>>,
}

impl FairSemaphore {
    /// Creates a semaphore with `capacity` slots, for which `max_waiters` requests may wait.
    /// `limit` names it in errors.
    pub fn new(limit: &'static str, capacity: usize, max_waiters: usize) -> Self {
        let slots = Ledger::new(capacity);
        let places = Ledger::new(max_waiters);
        let state = State { capacity, slots, places, queue: Vec::new(), last_rejection: None };
        Self { limit, state: Arc::new(Mutex::new(state)) }
    }

    /// Changes the number of slots. Those in use stay valid.
    pub fn resize(&self, capacity: usize) {
        let mut state = self.state.lock();
        if state.capacity != capacity {
            state.capacity = capacity;
            state.grant_to_waiters();
        }
    }

    /// Takes one slot without waiting.
    pub fn try_acquire(&self, client: &Client) -> Result<FairPermit, LimitReached> {
        self.try_acquire_many(client, 1)
    }

    /// Takes `count` slots without waiting.
    pub fn try_acquire_many(
        &self,
        client: &Client,
        count: usize,
    ) -> Result<FairPermit, LimitReached> {
        let mut state = self.state.lock();
        if let Err(shortage) = state.slots.check(client, count) {
            return Err(self.reject(&mut state, client, shortage));
        }
        state.slots.take(client, count);
        Ok(self.permit(client, count, None))
    }

    /// Takes one slot, waiting up to `timeout`. A waiter never delays a client that is within its
    /// share. Cancel safe.
    ///
    /// # Errors
    /// Fails on timeout, or at once if the client gets no place in the queue.
    pub async fn acquire(
        &self,
        client: &Client,
        timeout: Duration,
    ) -> Result<FairPermit, LimitReached> {
        let granted = {
            let mut state = self.state.lock();
            let Err(shortage) = state.slots.check(client, 1) else {
                state.slots.take(client, 1);
                return Ok(self.permit(client, 1, None));
            };
            if state.places.check(client, 1).is_err() {
                return Err(self.reject(&mut state, client, shortage));
            }
            let granted = Arc::new(Notify::new());
            state.places.take(client, 1);
            state.queue.push(Waiter { client: client.clone(), granted: Arc::clone(&granted) });
            granted
        };

        // Dropping the permit leaves the queue, or returns a slot that was granted meanwhile.
        let mut permit = self.permit(client, 1, Some(Arc::clone(&granted)));
        // The queue decides the outcome, because a slot may be granted just after the timeout.
        let _ = tokio::time::timeout(timeout, granted.notified()).await;
        let mut state = self.state.lock();
        if state.queue_position(&granted).is_none() {
            permit.waiter = None;
            return Ok(permit);
        }
        let shortage = state.slots.check(client, 1).err().unwrap_or(Shortage::Capacity);
        let error = self.reject(&mut state, client, shortage);
        // The permit's destructor takes the lock.
        drop(state);
        Err(error)
    }

    /// Checks the client's share without taking a slot.
    ///
    /// # Errors
    /// Fails if slots are free but are reserved for other clients.
    pub fn check_share(&self, client: &Client) -> Result<(), LimitReached> {
        let mut state = self.state.lock();
        match state.slots.check(client, 1) {
            Ok(()) | Err(Shortage::Capacity) => Ok(()),
            Err(shortage) => Err(self.reject(&mut state, client, shortage)),
        }
    }

    /// Returns the number of free slots.
    pub fn available(&self) -> usize {
        self.state.lock().slots.free
    }

    fn permit(&self, client: &Client, count: usize, waiter: Option<Arc<Notify>>) -> FairPermit {
        FairPermit { state: Arc::clone(&self.state), client: client.clone(), count, waiter }
    }

    fn reject(&self, state: &mut State, client: &Client, shortage: Shortage) -> LimitReached {
        let error = shortage.explain(self.limit, client);
        state.last_rejection = Rejection::now(&error).or(state.last_rejection.take());
        error
    }
}

/// Describes the latest rejection by any of the semaphores during the last minute.
pub fn saturation(semaphores: &[&FairSemaphore]) -> Option<String> {
    let rejections =
        semaphores.iter().filter_map(|semaphore| semaphore.state.lock().last_rejection.clone());
    rejections.max_by_key(|rejection| rejection.at)?.summary_if_recent()
}

/// Holds slots of a [`FairSemaphore`] until dropped.
pub struct FairPermit {
    state: Arc<Mutex<State>>,
    client: Client,
    count: usize,
    /// Identifies the request in the queue while it waits.
    waiter: Option<Arc<Notify>>,
}

impl fmt::Debug for FairPermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FairPermit").field("client", &self.client).finish_non_exhaustive()
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if let Some(index) = self.waiter.as_ref().and_then(|waiter| state.queue_position(waiter)) {
            state.queue.remove(index);
            state.places.release(&self.client, 1);
        } else {
            state.slots.release(&self.client, self.count);
            state.grant_to_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    const LONG: Duration = Duration::from_hours(1);

    fn client(user: &str, host: u8) -> Client {
        Client::new(user, [10, 0, 0, host].into())
    }

    fn take_all(semaphore: &FairSemaphore, client: &Client) -> Vec<FairPermit> {
        std::iter::from_fn(|| semaphore.try_acquire(client).ok()).collect()
    }

    #[test]
    fn rule_compares_holdings_with_free_slots() {
        assert_eq!(check_rule(0, 0, 0), Err(Shortage::Capacity));
        assert_eq!(check_rule(1, 0, 0), Ok(()));
        assert_eq!(check_rule(2, 31, 15), Ok(()));
        assert_eq!(check_rule(2, 31, 16), Err(Shortage::ClientShare));
        assert_eq!(check_rule(2, 32, 1), Err(Shortage::UserShare));
        assert_eq!(check_rule(2, 63, 0), Ok(()));
        assert_eq!(check_rule(2, 64, 0), Err(Shortage::UserShare));
    }

    #[test]
    fn greedy_client_leaves_slots_for_other_addresses_and_users() {
        let semaphore = FairSemaphore::new("limit", 512, 0);
        assert_eq!(saturation(&[&semaphore]), None);
        let mut held = take_all(&semaphore, &client("ci", 1));
        assert_eq!(held.len(), 456);
        assert_eq!(
            semaphore.check_share(&client("ci", 1)).unwrap_err().to_string(),
            "too many concurrent requests: ci at 10.0.0.1 has reached its share of limit; try \
             again later"
        );
        held.extend(take_all(&semaphore, &client("ci", 2)));
        assert_eq!(held.len(), 482);
        held.push(semaphore.try_acquire(&client("ci", 3)).unwrap());
        held.extend((4..100).flat_map(|host| take_all(&semaphore, &client("ci", host))));
        assert_eq!(held.len(), 497, "more addresses do not give a user everything");
        assert_eq!(saturation(&[&semaphore]), None, "other users are still served");
        held.extend(["ann", "bob"].iter().flat_map(|user| take_all(&semaphore, &client(user, 1))));
        assert_eq!(held.len(), 512);
        assert_eq!(saturation(&[&semaphore]).unwrap(), "limit is reached");
        drop(held);
        let mut state = semaphore.state.lock();
        assert!(state.slots.free == 512 && state.slots.users.is_empty());
        assert!(state.slots.clients.is_empty());
        state.last_rejection.as_mut().unwrap().at -= REPORT_FOR;
        drop(state);
        assert_eq!(saturation(&[&semaphore]), None);
    }

    #[test]
    fn unauthenticated_clients_share_only_by_address() {
        let semaphore = FairSemaphore::new("limit", 64, 0);
        let held = [1, 2].map(|host| take_all(&semaphore, &client("", host)));
        assert_eq!([held[0].len(), held[1].len()], [57, 7]);
    }

    #[test]
    fn many_slots_at_once_obey_the_same_share() {
        let semaphore = FairSemaphore::new("limit", 64, 0);
        let ci = client("ci", 1);
        assert!(semaphore.try_acquire_many(&ci, usize::MAX).is_err());
        assert!(semaphore.try_acquire_many(&ci, 58).is_err());
        drop(semaphore.try_acquire_many(&ci, 57).unwrap());
        assert_eq!(semaphore.available(), 64);
    }

    #[tokio::test]
    async fn waiters_are_bounded_and_do_not_block_other_clients() {
        let semaphore = FairSemaphore::new("limit", 2, 9);
        let ci = client("ci", 1);
        let ann = client("ann", 1);
        let mut held = take_all(&semaphore, &ci);
        let mut waiters: Vec<_> = (0..8).map(|_| semaphore.acquire(&ci, LONG).boxed()).collect();
        assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        assert!(semaphore.acquire(&ci, LONG).await.is_err(), "the last place is for others");
        let mut other = semaphore.acquire(&ann, LONG).boxed();
        assert!((&mut other).now_or_never().is_none());
        held.pop();
        drop(other.now_or_never().unwrap().unwrap());
        // The first waiter now has a slot, which it returns although it is never polled again.
        assert_eq!(semaphore.available(), 0);
        drop(waiters);
        assert_eq!(semaphore.available(), 1);
        assert_eq!(semaphore.state.lock().places.free, 9);
    }

    #[tokio::test]
    async fn timed_out_waiter_leaves_the_queue() {
        let semaphore = FairSemaphore::new("limit", 9, 1);
        let ci = client("ci", 1);
        let held = take_all(&semaphore, &ci);
        let error = semaphore.acquire(&ci, Duration::ZERO).await.unwrap_err();
        assert_eq!(error.share_of.as_deref(), Some("ci at 10.0.0.1"));
        drop(held);
        assert_eq!(semaphore.available(), 9);
    }
}
