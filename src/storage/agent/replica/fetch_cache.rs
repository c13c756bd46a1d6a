//! The fetch cache: whole responses to reads, shared by identical requests.
//!
//! An entry is added before work starts, so concurrent requests follow one producer. A write to the
//! replica removes the entries that it can affect before it begins, and those requests bypass the
//! cache until it ends. No entry therefore predates a finished write. Requests that are already
//! reading a removed entry continue: they started before the write was acknowledged.
//!
//! Small responses stay in memory and larger ones go to unlinked files, so nothing survives a
//! restart or needs cleanup. The packer makes a response for little more than such a file costs, so
//! it fills one only for a request that is repeated.

mod recoded;
mod spool;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hashlink::{LinkedHashMap, LruCache};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_runtime::periodic::Ticker;

use crate::traffic::admission::JobId;
use recoded::RecodedEntries;
use spool::{Spool, SpoolStorage};

pub(crate) use recoded::RECODED_CACHE_SIZE;
pub(crate) use spool::{SpoolItem, SpoolReader, SpoolWriter};

/// Lifetime of an entry. Hits do not extend it, which limits how long the cache can hide an
/// external change to the replica.
const ENTRY_TTL: Duration = Duration::from_mins(5);
/// Maximum memory of complete entries in bytes.
const MAX_MEMORY: u64 = 32 << 20;
/// Approximate bytes of bookkeeping per entry.
const ENTRY_OVERHEAD: u64 = 1024;
/// Maximum number of complete entries on disk. Each holds a file descriptor.
const MAX_FILES: usize = 512;
/// The cache uses at most this fraction of the free space, so it shrinks as the disk fills.
const FREE_SPACE_DIVISOR: u64 = 10;
/// Requests that are remembered to recognize their repetition.
const MAX_UNCACHED: usize = 4_096;
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// The part of a replica that a response depends on, or that a write changes. A write affects the
/// responses of its own scope and of all later ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Scope {
    /// The stored objects. Adding objects leaves every response valid.
    Objects,
    /// Refs under `refs/tags/`.
    Tags,
    /// Any ref.
    Refs,
}

/// Identifies a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct CacheKey {
    pub(crate) repository: RepositoryId,
    pub(crate) scope: Scope,
    /// BLAKE3 hash of the canonical request and of every option that affects the response.
    pub(crate) digest: [u8; 32],
}

/// The fetch cache of one agent.
#[derive(Debug)]
pub(crate) struct FetchCache {
    directory: PathBuf,
    /// Configured disk limit in bytes. 0 disables the cache.
    max_size: AtomicU64,
    /// Disk limit in bytes, given the free space.
    limit: AtomicU64,
    /// Bytes in all open files, including those of removed entries that are still being read.
    disk_used: Arc<AtomicU64>,
    index: Mutex<Index>,
    /// The requests whose response the packer has not cached.
    uncached: Mutex<LruCache<CacheKey, ()>>,
    pub(crate) recoded: RecodedEntries,
}

#[derive(Debug, Default)]
struct Index {
    /// Least recently used first.
    entries: LinkedHashMap<CacheKey, Entry>,
    /// The same keys, ordered by repository and scope.
    keys: BTreeSet<CacheKey>,
    /// Scopes of the writes in progress.
    writes: HashMap<RepositoryId, Vec<Scope>>,
    /// Bytes of the complete entries in memory.
    memory: u64,
    /// Number of complete entries on disk.
    files: usize,
}

#[derive(Debug)]
struct Entry {
    spool: Arc<Spool>,
    created: Instant,
    state: EntryState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EntryState {
    /// Git is running, under this job of admission control.
    Filling(Option<JobId>),
    /// Complete, with this many bytes in memory.
    InMemory(u64),
    OnDisk,
}

/// Access to a response that another request started.
#[derive(Debug)]
pub(crate) enum CachedResponse {
    Complete(SpoolReader),
    /// Git is still running, or waiting as this job.
    Filling(SpoolReader, Option<JobId>),
}

/// The result of [`FetchCache::start`].
#[derive(Debug)]
pub(crate) enum CacheLookup {
    Found(CachedResponse),
    /// The caller must produce the response, which identical requests share.
    Miss(SpoolWriter, SpoolReader),
    /// The cache is disabled, or a write affects the response.
    Bypass,
}

/// Keeps the responses that a write affects out of the cache, until dropped.
#[derive(Debug)]
pub(crate) struct CacheWriteGuard {
    cache: Arc<FetchCache>,
    id: RepositoryId,
    scope: Scope,
}

impl FetchCache {
    /// Creates a disabled cache that stores its files on the file system of `directory`.
    pub(crate) fn new(directory: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            directory,
            max_size: AtomicU64::new(0),
            limit: AtomicU64::new(0),
            disk_used: Arc::default(),
            index: Mutex::default(),
            uncached: Mutex::new(LruCache::new(MAX_UNCACHED)),
            recoded: RecodedEntries::default(),
        })
    }

    /// Sets the disk limit. Queries the file system.
    pub(crate) fn set_max_size(&self, size: ByteSize) {
        self.max_size.store(size.as_u64(), Ordering::Relaxed);
        self.update_limit();
    }

    /// Returns the disk limit that the free space currently allows.
    pub(crate) fn limit(&self) -> ByteSize {
        ByteSize::new(self.limit.load(Ordering::Relaxed))
    }

    /// Returns the bytes in use on disk and, for complete entries, in memory.
    pub(crate) fn size(&self) -> ByteSize {
        ByteSize::new(self.disk_used.load(Ordering::Relaxed) + self.index.lock().memory)
    }

    /// Starts reading an existing entry.
    pub(crate) fn get(&self, key: &CacheKey) -> Option<CachedResponse> {
        self.index.lock().get(key)
    }

    /// Starts reading an existing entry, or adds one that `job` fills.
    pub(crate) fn start(self: &Arc<Self>, key: CacheKey, job: Option<JobId>) -> CacheLookup {
        let mut index = self.index.lock();
        let is_disabled = self.max_size.load(Ordering::Relaxed) == 0;
        if is_disabled || index.is_being_written(&key) {
            return CacheLookup::Bypass;
        }
        if let Some(found) = index.get(&key) {
            return CacheLookup::Found(found);
        }

        let (writer, reader) = SpoolWriter::new(Some(CacheFill { cache: Arc::clone(self), key }));
        let spool = writer.spool();
        let state = EntryState::Filling(job);
        index.keys.insert(key);
        index.entries.insert(key, Entry { spool, created: Instant::now(), state });
        CacheLookup::Miss(writer, reader)
    }

    /// Removes the entries that a change to `scope` affects.
    pub(crate) fn invalidate(&self, id: RepositoryId, scope: Scope) {
        self.index.lock().invalidate(id, scope);
    }

    /// Marks the start of a write. Hold the guard from before the first change to after the last.
    pub(crate) fn begin_write(self: &Arc<Self>, id: RepositoryId, scope: Scope) -> CacheWriteGuard {
        let mut index = self.index.lock();
        index.writes.entry(id).or_default().push(scope);
        index.invalidate(id, scope);
        CacheWriteGuard { cache: Arc::clone(self), id, scope }
    }

    /// Removes expired entries and adapts to the free space, until cancelled.
    pub(crate) async fn run_eviction(self: Arc<Self>, stop: CancellationToken) {
        let mut ticker = Ticker::delayed(&stop);
        while ticker.tick(EVICTION_INTERVAL).await {
            let cache = Arc::clone(&self);
            let pass = trued_runtime::blocking::run(move || cache.evict());
            if let Some(Err(error)) = stop.run_until_cancelled(pass).await {
                tracing::warn!(%error, "fetch cache eviction failed");
            }
        }
    }

    /// Removes expired entries and those that exceed the current limit. Blocks.
    fn evict(&self) {
        self.update_limit();
        let mut index = self.index.lock();
        // Entries behind one that was used more recently expire at their next lookup, or when they
        // reach the front.
        let expired = index.entries.iter().take_while(|(_, entry)| entry.is_expired());
        for key in expired.map(|(key, _)| *key).collect::<Vec<_>>() {
            index.remove(&key);
        }
        self.make_room(&mut index, 0);
    }

    fn update_limit(&self) {
        let free = rustix::fs::statvfs(&self.directory)
            .inspect_err(|error| {
                let path = self.directory.display();
                tracing::debug!(%path, %error, "cannot query free space; assuming none");
            })
            .map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
        // The cache's own files count as free. Otherwise, filling the cache would lower its limit.
        let share = (free + self.disk_used.load(Ordering::Relaxed)) / FREE_SPACE_DIVISOR;
        self.limit.store(share.min(self.max_size.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// Evicts files without readers until `bytes` more fit. Returns whether they do.
    fn make_room(&self, index: &mut Index, bytes: u64) -> bool {
        while self.disk_used.load(Ordering::Relaxed) + bytes > self.limit().as_u64() {
            // Evicting a file that is being read frees nothing until its readers finish.
            let is_idle =
                |entry: &Entry| entry.state == EntryState::OnDisk && entry.spool.is_idle();
            if !index.evict_oldest(is_idle) {
                return false;
            }
        }
        true
    }
}

impl Entry {
    fn is_expired(&self) -> bool {
        self.is_complete() && self.created.elapsed() > ENTRY_TTL
    }

    const fn is_complete(&self) -> bool {
        !matches!(self.state, EntryState::Filling(_))
    }
}

impl Index {
    /// Whether a write in progress affects the response.
    fn is_being_written(&self, key: &CacheKey) -> bool {
        let Some(scopes) = self.writes.get(&key.repository) else { return false };
        scopes.iter().any(|scope| *scope <= key.scope)
    }

    fn get(&mut self, key: &CacheKey) -> Option<CachedResponse> {
        let entry = self.entries.to_back(key)?;
        let state = entry.state;
        let reader = if entry.is_expired() { None } else { entry.spool.attach() };
        match (reader, state) {
            (Some(reader), EntryState::Filling(job)) => Some(CachedResponse::Filling(reader, job)),
            (Some(reader), _) => Some(CachedResponse::Complete(reader)),
            (None, _) => {
                self.remove(key);
                None
            }
        }
    }

    fn remove(&mut self, key: &CacheKey) {
        self.keys.remove(key);
        match self.entries.remove(key).map(|entry| entry.state) {
            Some(EntryState::InMemory(bytes)) => self.memory -= bytes,
            Some(EntryState::OnDisk) => self.files -= 1,
            Some(EntryState::Filling(_)) | None => {}
        }
    }

    fn invalidate(&mut self, repository: RepositoryId, scope: Scope) {
        let first = CacheKey { repository, scope, digest: [0; 32] };
        let last = CacheKey { repository, scope: Scope::Refs, digest: [u8::MAX; 32] };
        for key in self.keys.range(first..=last).copied().collect::<Vec<_>>() {
            self.remove(&key);
        }
    }

    /// Removes the least recently used entry that matches. Returns whether there was one.
    fn evict_oldest(&mut self, matches: impl Fn(&Entry) -> bool) -> bool {
        let oldest = self.entries.iter().find(|(_, entry)| matches(entry)).map(|(key, _)| *key);
        let Some(key) = oldest else { return false };
        self.remove(&key);
        true
    }

    /// Returns the entry unless it has been removed or replaced since `spool` was added.
    fn entry_of(&mut self, key: &CacheKey, spool: &Arc<Spool>) -> Option<&mut Entry> {
        self.entries.get_mut(key).filter(|entry| Arc::ptr_eq(&entry.spool, spool))
    }
}

impl Drop for CacheWriteGuard {
    fn drop(&mut self) {
        let mut index = self.cache.index.lock();
        let Some(scopes) = index.writes.get_mut(&self.id) else { return };
        if let Some(position) = scopes.iter().position(|scope| *scope == self.scope) {
            scopes.swap_remove(position);
        }
        if scopes.is_empty() {
            index.writes.remove(&self.id);
        }
    }
}

/// A producer's link to its entry.
#[derive(Debug)]
pub(crate) struct CacheFill {
    cache: Arc<FetchCache>,
    key: CacheKey,
}

impl CacheFill {
    /// Returns whether the request was seen before, and remembers it.
    fn is_repeated(&self) -> bool {
        self.cache.uncached.lock().insert(self.key, ()).is_some()
    }

    /// Counts `bytes` more on disk. Returns `false` if they do not fit.
    fn reserve(&self, bytes: u64) -> bool {
        let mut index = self.cache.index.lock();
        let fits = self.cache.make_room(&mut index, bytes);
        if fits {
            self.cache.disk_used.fetch_add(bytes, Ordering::Relaxed);
        }
        fits
    }

    /// Keeps the complete response for later requests.
    fn commit(self, spool: &Arc<Spool>, storage: SpoolStorage) {
        let mut index = self.cache.index.lock();
        let Some(entry) = index.entry_of(&self.key, spool) else { return };
        match storage {
            SpoolStorage::Memory(bytes) => {
                entry.state = EntryState::InMemory(bytes + ENTRY_OVERHEAD);
                index.memory += bytes + ENTRY_OVERHEAD;
            }
            SpoolStorage::Disk => {
                entry.state = EntryState::OnDisk;
                index.files += 1;
            }
        }

        let in_memory = |entry: &Entry| matches!(entry.state, EntryState::InMemory(_));
        while index.memory > MAX_MEMORY && index.evict_oldest(in_memory) {}
        let on_disk = |entry: &Entry| entry.state == EntryState::OnDisk;
        while index.files > MAX_FILES && index.evict_oldest(on_disk) {}
    }

    /// Removes the entry. Its current readers continue.
    fn abort(self, spool: &Arc<Spool>) {
        let mut index = self.cache.index.lock();
        if index.entry_of(&self.key, spool).is_some() {
            index.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests;
