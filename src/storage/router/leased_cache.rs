//! A cache of database rows in each router's memory and in Redis, whose entries expire and are
//! never invalidated.
//!
//! An entry is valid for one lease, counted on the database's clock from before the row was read.
//! Redis is not trusted: a MAC covers each entry's key, expiry and value, so a flushed, restored or
//! tampered Redis causes only misses. Values are not encrypted. Absence is never cached.

use hashlink::LruCache;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::hash::RandomState;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::access::secrets::{self, Secret};
use trued_model::Timestamp;
use trued_notify::RedisCache;
use trued_runtime::clock::{DatabaseClock, TimeBounds};
use trued_runtime::periodic::Ticker;
use trued_runtime::telemetry::with_causes;

/// Interval between samples of the database's clock, and between attempts to connect to Redis.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Age at which a clock sample becomes unusable, which disables the cache. Bounds clock drift.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(10);
/// Maximum number of keys in one cache's memory.
const CAPACITY: usize = 20_000;

/// The Redis connection, MAC key and clock that a router's leased caches share.
pub struct LeaseStore {
    db: Database,
    redis: RedisCache,
    /// Becomes the fleet's MAC key if it has none yet.
    new_key: [u8; 32],
    key: OnceLock<[u8; 32]>,
    clock: DatabaseClock,
}

impl std::fmt::Debug for LeaseStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LeaseStore").finish_non_exhaustive()
    }
}

impl LeaseStore {
    /// Creates a store whose caches miss until it runs. `new_key` must be cryptographically random.
    pub fn new(db: Database, redis: RedisCache, new_key: [u8; 32]) -> Self {
        Self { db, redis, new_key, key: OnceLock::new(), clock: DatabaseClock::default() }
    }

    /// Samples the clock and reconnects to Redis until `stop` is cancelled.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut ticker = Ticker::immediate(&stop);
        while ticker.tick(REFRESH_INTERVAL).await {
            stop.run_until_cancelled(self.refresh()).await;
        }
    }

    /// Samples the clock, and loads the key and connects to Redis if necessary.
    pub(crate) async fn refresh(&self) {
        if let Err(error) = self.read_database().await {
            tracing::debug!(
                error = with_causes(&error),
                "cannot read the routing map's key or clock"
            );
        }
        self.redis.reconnect().await;
    }

    async fn read_database(&self) -> trued_db::Result<()> {
        if self.key.get().is_none() {
            let key = secrets::ensure(&self.db, Secret::RouteMap, self.new_key).await?;
            // A concurrent refresh would have set the same key.
            let _ = self.key.set(key);
        }
        self.clock.sync(self.db.now()).await?;
        Ok(())
    }

    fn now(&self) -> Option<TimeBounds> {
        self.clock.bounds(MAX_SAMPLE_AGE)
    }

    fn mac(&self, key: &str, payload: &[u8]) -> Option<blake3::Hash> {
        let mut hasher = blake3::Hasher::new_keyed(self.key.get()?);
        hasher.update(blake3::hash(key.as_bytes()).as_bytes()).update(payload);
        Some(hasher.finalize())
    }

    /// Returns the expiry and value of an authentic entry in Redis.
    async fn get<V: DeserializeOwned>(&self, key: &str) -> Option<(Timestamp, V)> {
        let stored = self.redis.get(key).await?;
        let (mac, payload) = stored.split_first_chunk::<{ blake3::OUT_LEN }>()?;
        // `Hash` compares in constant time.
        if self.mac(key, payload)? != blake3::Hash::from(*mac) {
            return None;
        }
        serde_json::from_slice(payload).ok()
    }

    /// Encodes an entry for Redis: the MAC, then the expiry and value as JSON.
    fn seal<V: Serialize>(&self, key: &str, expires_at: Timestamp, value: &V) -> Option<Vec<u8>> {
        let payload = serde_json::to_vec(&(expires_at, value)).ok()?;
        let mac = self.mac(key, &payload)?;
        Some([mac.as_bytes().as_slice(), payload.as_slice()].concat())
    }
}

/// A leased cache of one kind of value.
#[derive(Debug)]
pub struct LeasedCache<V> {
    store: Arc<LeaseStore>,
    namespace: &'static str,
    lease: Duration,
    min_lookups: u32,
    /// Clients choose the keys, so the hasher must resist collisions.
    slots: Mutex<LruCache<String, Slot<V>, RandomState>>,
}

/// The state of one key in memory.
#[derive(Debug)]
struct Slot<V> {
    entry: Option<Entry<V>>,
    /// Number of lookups since `counted_since`.
    lookups: u32,
    counted_since: Instant,
    /// Locked by the lookup that is refreshing the entry.
    refresh_lock: Arc<tokio::sync::Mutex<()>>,
}

impl<V> Slot<V> {
    fn restart_count(&mut self, now: Instant) {
        self.lookups = 0;
        self.counted_since = now;
    }
}

/// A value in memory.
#[derive(Debug)]
struct Entry<V> {
    value: Arc<V>,
    expires_at: Timestamp,
    /// Limits the entry's lifetime if the database's clock steps back.
    stored: Instant,
}

/// The result of [`LeasedCache::lookup`].
#[derive(Debug)]
pub enum Lookup<'a, V> {
    /// The value was in this router's memory.
    Memory(Arc<V>),
    /// The value was in Redis.
    Redis(Arc<V>),
    /// The caller must query the database, and may cache the result if it received a [`Fill`].
    Miss(Option<Fill<'a, V>>),
}

/// Permission to cache a value that is read from the database after this was issued. Other lookups
/// of the key wait until it is used or dropped, so the query needs a timeout.
#[derive(Debug)]
pub struct Fill<'a, V> {
    cache: &'a LeasedCache<V>,
    key: String,
    expires_at: Timestamp,
    refresh_lock: OwnedMutexGuard<()>,
}

impl<V: Serialize + DeserializeOwned> LeasedCache<V> {
    /// Creates a cache whose Redis keys start with `namespace`. A key is filled only after
    /// `min_lookups` lookups within two leases; 1 fills it on every miss.
    pub fn new(
        store: Arc<LeaseStore>,
        namespace: &'static str,
        lease: Duration,
        min_lookups: u32,
    ) -> Self {
        Self {
            store,
            namespace,
            lease,
            min_lookups,
            slots: Mutex::new(LruCache::with_hasher(CAPACITY, RandomState::new())),
        }
    }

    /// Looks for an unexpired entry in memory, then in Redis. Concurrent lookups of one key share
    /// one Redis request and one fill.
    pub async fn lookup(&self, key: &str) -> Lookup<'_, V> {
        let key = format!("{}:{key}", self.namespace);
        let refresh_lock = self.count_lookup(&key);
        if let Some(value) = self.in_memory(&key) {
            return Lookup::Memory(value);
        }

        let Ok(refresh_lock) = Arc::clone(&refresh_lock).try_lock_owned() else {
            // Only a cached result can be shared: any other may predate this request.
            drop(refresh_lock.lock().await);
            return self.in_memory(&key).map_or(Lookup::Miss(None), Lookup::Memory);
        };
        if let Some((expires_at, value)) = self.store.get::<V>(&key).await
            && self.is_valid(expires_at)
        {
            let value = Arc::new(value);
            self.remember(&key, expires_at, &value);
            return Lookup::Redis(value);
        }

        let Some(now) = self.store.now() else { return Lookup::Miss(None) };
        if !self.take_lookups(&key) {
            return Lookup::Miss(None);
        }
        // The earliest possible time errs towards a shorter lease.
        let expires_at = now.earliest + self.lease;
        Lookup::Miss(Some(Fill { cache: self, key, expires_at, refresh_lock }))
    }

    /// An expiry far in the future predates a backward step of the database's clock.
    fn is_valid(&self, expires_at: Timestamp) -> bool {
        let Some(now) = self.store.now() else { return false };
        expires_at > now.latest && expires_at.since(now.latest) < 2 * self.lease
    }

    fn in_memory(&self, key: &str) -> Option<Arc<V>> {
        self.slots.lock().get(key).and_then(|slot| self.valid_value(slot))
    }

    fn valid_value(&self, slot: &Slot<V>) -> Option<Arc<V>> {
        let entry = slot.entry.as_ref()?;
        let is_valid = entry.stored.elapsed() < self.lease && self.is_valid(entry.expires_at);
        is_valid.then(|| Arc::clone(&entry.value))
    }

    fn remember(&self, key: &str, expires_at: Timestamp, value: &Arc<V>) {
        if let Some(slot) = self.slots.lock().get_mut(key) {
            slot.entry =
                Some(Entry { value: Arc::clone(value), expires_at, stored: Instant::now() });
        }
    }

    /// Counts a lookup, and returns the key's single-flight lock.
    fn count_lookup(&self, key: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut slots = self.slots.lock();
        let now = Instant::now();
        let slot = slots.entry(key.to_owned()).or_insert_with(|| Slot {
            entry: None,
            lookups: 0,
            counted_since: now,
            refresh_lock: Arc::default(),
        });
        if now > slot.counted_since + 2 * self.lease {
            slot.restart_count(now);
        }
        slot.lookups = slot.lookups.saturating_add(1);
        Arc::clone(&slot.refresh_lock)
    }

    /// Returns whether the key had enough lookups for a fill, and if so restarts the count.
    fn take_lookups(&self, key: &str) -> bool {
        let mut slots = self.slots.lock();
        let Some(slot) = slots.get_mut(key).filter(|slot| slot.lookups >= self.min_lookups) else {
            return false;
        };
        slot.restart_count(Instant::now());
        true
    }
}

impl<V: Serialize + DeserializeOwned> Fill<'_, V> {
    /// Caches the value in memory and, if it is reachable, in Redis.
    pub async fn store(self, value: &Arc<V>) {
        let Self { cache, key, expires_at, refresh_lock } = self;
        cache.remember(&key, expires_at, value);
        // Waiting lookups can use the value in memory, and need not wait for Redis.
        drop(refresh_lock);
        if let Some(sealed) = cache.store.seal::<V>(&key, expires_at, value) {
            cache.store.redis.set(&key, &sealed, cache.lease).await;
        }
    }
}
