//! Tracks the replicas on this fileserver and detects external modifications.
//!
//! Each repository has an expected fingerprint, persisted after every write by the agent, and the
//! fingerprint last observed by the scan. If they differ, the entry is marked `changed` until it is
//! verified. This also detects corruption that occurred while the agent was down. Repositories that
//! a repair is writing are skipped. Git's files are never read.

mod change;
mod failures;
pub(crate) mod fingerprint;
pub(crate) mod scan;
mod schedule;
mod shared_inodes;

pub(crate) use change::{ChangedFiles, TrackedChange};
pub(crate) use shared_inodes::FileIdentity;

use super::fetch_cache::{FetchCache, Scope};
use super::ref_cache::RefCache;
use crate::disk::durable::{self, Durability};
use crate::disk::layout::RootLayout;
use crate::disk::{contents_if_readable, identity};
use failures::FailureTracker;
use fingerprint::{DiskSnapshot, MetadataDigest};
use parking_lot::{Condvar, Mutex};
use schedule::RecentUses;
use serde::{Deserialize, Serialize};
use shared_inodes::SharedInodes;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use tokio::time::Instant;
use trued_model::id::RepositoryId;
use trued_model::record::RecordLineage;
use trued_model::wire::{InventoryEntry, InventoryPage, StoredVersion};
use trued_model::{ByteSize, Timestamp};

/// Maximum number of entries in a page.
pub(crate) const MAX_PAGE_SIZE: usize = 5_000;

/// Returns the version of a replica's record, or 0 if it is absent or unreadable. Blocks.
pub(super) fn read_record_version(layout: &RootLayout, id: RepositoryId) -> io::Result<i64> {
    let bytes = contents_if_readable(std::fs::read(layout.record(id)))?.unwrap_or_default();
    let stored = std::str::from_utf8(&bytes).ok().and_then(RecordLineage::parse);
    Ok(stored.map_or(0, |stored| stored.version))
}

/// A snapshot of a repository's state that can later be accepted as the expected state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint {
    digest: Option<MetadataDigest>,
    /// The expected digest at the same time. Its later changes are the agent's own.
    expected: Option<MetadataDigest>,
    /// Whether the repository was already flagged.
    was_flagged: bool,
    /// The inventory generation at the time of the snapshot.
    generation: i64,
}

impl Fingerprint {
    /// Whether the replica is not flagged, and the next scan would not flag it.
    pub(crate) fn is_clean(&self) -> bool {
        !self.was_flagged && self.digest == self.expected
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ScanProgress {
    pub(crate) generation: i64,
    /// Whether the first scan has ended, so that a missing entry means a missing replica.
    pub(crate) complete: bool,
    /// The share of the replicas that the first scan has compared.
    pub(crate) percent: i64,
}

/// In-memory index of all replicas, at 88 bytes per repository.
#[derive(Debug)]
pub(crate) struct Inventory {
    layout: RootLayout,
    inner: Mutex<InventoryState>,
    /// Notified when a repository leaves `InventoryState::locked`.
    unlocked: Condvar,
    /// Orders the writes of the list of corrupt files.
    writing_corrupt_files: Mutex<()>,
}

/// The mutable state of the [`Inventory`]. Every update of an entry increments `generation`.
#[derive(Debug, Default)]
struct InventoryState {
    entries: BTreeMap<RepositoryId, Entry>,
    activity: HashMap<RepositoryId, Activity>,
    generation: i64,
    complete: bool,
    first_scan_percent: i64,
    recent: RecentUses,
    /// Total size of all entries.
    used: ByteSize,
    /// The size of each replica's LFS objects, if it has any.
    lfs_sizes: HashMap<RepositoryId, ByteSize>,
    /// The sum of `lfs_sizes`.
    lfs_used: ByteSize,
    /// Entries whose replica exists.
    replicas: usize,
    shared: SharedInodes,
    scan_error: Option<String>,
    locks_removed: u64,
    failed: FailureTracker,
    cache: Option<Arc<FetchCache>>,
    refs: Arc<RefCache>,
    /// Repositories with a running inspection or tracked change.
    locked: HashSet<RepositoryId>,
}

/// One replica's observed and expected fingerprints and its size.
#[derive(Debug, Clone, Copy, Default)]
struct Entry {
    observed: Option<MetadataDigest>,
    expected: Option<MetadataDigest>,
    generation: i64,
    bytes: ByteSize,
    /// Bytes outside packs, as last measured. See [`DiskSnapshot::non_pack_bytes`].
    non_pack_bytes: i64,
    changed: bool,
    /// Version from the identity file; 0 if unknown.
    version: i64,
    /// See [`InventoryEntry::record_version`].
    record_version: i64,
}

/// The repairs that are running in a repository. Pushes use [`TrackedChange`] instead.
#[derive(Debug, Clone, Copy, Default)]
struct Activity {
    /// Number of repairs that are writing.
    writing: u32,
    /// The generation at which the running verification started.
    verifying: Option<i64>,
}

/// Marks a repository as being written or verified, until dropped.
#[derive(Debug)]
pub(crate) struct ActivityGuard {
    inventory: Arc<Inventory>,
    id: RepositoryId,
    writes: bool,
}

/// Contents of a `.seen` file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct PersistedEntry {
    expected: MetadataDigest,
    #[serde(rename = "rest")]
    non_pack_bytes: i64,
    #[serde(default)]
    version: i64,
}

impl Inventory {
    pub(crate) fn new(layout: RootLayout) -> Arc<Self> {
        let shared = SharedInodes::load(&layout);
        Arc::new(Self {
            layout,
            inner: Mutex::new(InventoryState { shared, ..InventoryState::default() }),
            unlocked: Condvar::new(),
            writing_corrupt_files: Mutex::default(),
        })
    }

    /// Makes every flag and external change remove the repository's cached responses.
    pub(crate) fn invalidate_on_change(&self, cache: Arc<FetchCache>) {
        self.inner.lock().cache = Some(cache);
    }

    /// Returns the ref cache, whose entries expire at every flag, external change and repair.
    pub(crate) fn ref_cache(&self) -> Arc<RefCache> {
        Arc::clone(&self.inner.lock().refs)
    }

    /// Makes the scan compare the replica before the idle ones.
    pub(crate) fn record_use(&self, id: RepositoryId) {
        self.inner.lock().record_use(id);
    }

    /// Marks the start of a repair's write. The scan skips the repository until the guard is
    /// dropped.
    pub(crate) fn mark_writing(self: &Arc<Self>, id: RepositoryId) -> ActivityGuard {
        let mut inner = self.inner.lock();
        inner.activity.entry(id).or_default().writing += 1;
        inner.refs.expire(id);
        ActivityGuard { inventory: Arc::clone(self), id, writes: true }
    }

    /// Marks the start of a verification. The returned fingerprint is accepted only once the
    /// verification completes, so neither a concurrent change nor an aborted verification counts as
    /// verified.
    pub(crate) fn mark_verifying(
        self: &Arc<Self>,
        id: RepositoryId,
    ) -> io::Result<(ActivityGuard, Fingerprint)> {
        let fingerprint = self.fingerprint(id)?;
        self.inner.lock().activity.entry(id).or_default().verifying = Some(fingerprint.generation);
        Ok((ActivityGuard { inventory: Arc::clone(self), id, writes: false }, fingerprint))
    }

    /// Computes the current fingerprint.
    pub(crate) fn fingerprint(self: &Arc<Self>, id: RepositoryId) -> io::Result<Fingerprint> {
        let _lock = self.lock_files(id);
        self.load_if_unknown(id)?;
        let generation = self.inner.lock().generation;
        let expected = self.expected(id);
        let was_flagged = self.is_flagged(id);
        let digest =
            fingerprint::inspect(&self.layout.repository(id))?.map(|snapshot| snapshot.digest);
        Ok(Fingerprint { digest, expected, was_flagged, generation })
    }

    fn expected(&self, id: RepositoryId) -> Option<MetadataDigest> {
        self.inner.lock().entries.get(&id).and_then(|entry| entry.expected)
    }

    /// Whether the repository awaits verification.
    pub(crate) fn is_flagged(&self, id: RepositoryId) -> bool {
        self.inner.lock().entries.get(&id).is_some_and(|entry| entry.changed)
    }

    /// Whether a repair is writing to the repository.
    pub(crate) fn is_being_written(&self, id: RepositoryId) -> bool {
        self.inner.lock().is_being_written(id)
    }

    /// Records that the agent modified or verified this repository. See
    /// [`super::store::ReplicaStore::record_write`].
    pub(crate) fn record_write(&self, id: RepositoryId) -> io::Result<i64> {
        let activity = self.inner.lock().activity.get(&id).copied().unwrap_or_default();
        if let Some(generation) = activity.verifying {
            // The server accepts the fingerprint when the verification completes.
            return Ok(generation);
        }
        let generation = self.inner.lock().generation;
        let snapshot = fingerprint::inspect(&self.layout.repository(id))?;
        self.record_expected(id, snapshot.as_ref(), generation)
    }

    /// Accepts `fingerprint` as the expected state. Returns the generation up to which the
    /// `changed` flag is resolved. A change detected after the fingerprint was taken stays flagged.
    pub(crate) fn accept(
        self: &Arc<Self>,
        id: RepositoryId,
        fingerprint: Fingerprint,
    ) -> io::Result<i64> {
        let _lock = self.lock_files(id);
        let snapshot = fingerprint::inspect(&self.layout.repository(id))?;
        let current = snapshot.as_ref().map(|snapshot| snapshot.digest);
        // Changes made by pushes during the verification are expected.
        let pushed = match (fingerprint.expected, self.expected(id)) {
            (Some(before), Some(now)) => fingerprint::xor(before, now),
            _ => MetadataDigest::default(),
        };
        let verified = fingerprint.digest.map(|digest| fingerprint::xor(digest, pushed));
        if current == verified {
            // Pushes raise the generation too, which must not keep a busy replica flagged.
            let covered = if fingerprint.was_flagged { i64::MAX } else { fingerprint.generation };
            return self.record_expected(id, snapshot.as_ref(), covered);
        }

        // Something else changed the replica during the verification, so it needs another one.
        self.update_and_persist(id, |entry| {
            entry.expected = verified;
            entry.observed = current;
            entry.changed = true;
        })?;
        Ok(fingerprint.generation)
    }

    /// Flags the repository for verification because git failed while serving it or a peer received
    /// corrupt data from it.
    pub(crate) fn flag(&self, id: RepositoryId) {
        let mut inner = self.inner.lock();
        inner.failed.record_failure(id);
        inner.invalidate_cache(id);
        drop(inner);
        self.flag_changed(id);
    }

    /// Flags the repository for a verification that need not check its Git objects.
    pub(crate) fn flag_changed(&self, id: RepositoryId) {
        let mut inner = self.inner.lock();
        if inner.entries.get(&id).is_some_and(|entry| entry.observed.is_some() && !entry.changed) {
            inner.update_entry(id, |entry| entry.changed = true);
        }
    }

    /// Like [`Self::flag`], for corruption that the agent verified itself: the hourly limit on deep
    /// checks is lifted.
    pub(crate) fn flag_corrupt(&self, id: RepositoryId) {
        self.inner.lock().failed.record_corruption(id);
        self.flag(id);
    }

    /// Whether the repository awaits verification after [`Self::flag_corrupt`].
    pub(crate) fn is_known_corrupt(&self, id: RepositoryId) -> bool {
        let is_corrupt = self.inner.lock().failed.is_corrupt(id);
        is_corrupt && self.is_flagged(id)
    }

    /// Whether the repository was flagged since its last clean full check and needs another.
    /// Limited to once an hour, regardless of client requests.
    pub(crate) fn needs_full_check(&self, id: RepositoryId, now: Timestamp) -> bool {
        self.inner.lock().failed.is_due(id, now)
    }

    /// Counts a failure without flagging the replica, for corruption that a repair is handling.
    pub(crate) fn record_failure(&self, id: RepositoryId) {
        self.inner.lock().failed.record_failure(id);
    }

    /// Returns the number of failures since the last clean full check.
    pub(crate) fn failures(&self, id: RepositoryId) -> u64 {
        self.inner.lock().failed.count(id)
    }

    /// Records a clean full check that started when the failure count was `failures`.
    pub(crate) fn record_clean_check(&self, id: RepositoryId, failures: u64, now: Timestamp) {
        self.inner.lock().failed.record_clean_check(id, failures, now);
    }

    /// Clears the failure history after the replica has been rebuilt.
    pub(crate) fn record_rebuild(&self, id: RepositoryId) {
        self.inner.lock().failed.forget(id);
    }

    /// Reads the version of the repository's record, which reveals a database that has lost it.
    pub(crate) fn refresh_record_version(self: &Arc<Self>, id: RepositoryId) -> io::Result<()> {
        // Keeps an earlier read from replacing a later one.
        let _lock = self.lock_files(id);
        let version = read_record_version(&self.layout, id)?;
        // The first version is never ahead, so a new repository needs no further comparison.
        let version = if version > 1 { version } else { 0 };
        let mut inner = self.inner.lock();
        if inner.entries.get(&id).is_some_and(|entry| entry.record_version != version) {
            inner.update_entry(id, |entry| entry.record_version = version);
        }
        Ok(())
    }

    /// Returns entries with a generation above `since`, ordered by repository ID and starting after
    /// `after`.
    pub(crate) fn page(
        &self,
        start_id: &str,
        since: i64,
        after: RepositoryId,
        limit: usize,
    ) -> InventoryPage {
        let limit = limit.clamp(1, MAX_PAGE_SIZE);
        let inner = self.inner.lock();
        let mut page = InventoryPage {
            start_id: start_id.to_owned(),
            generation: inner.generation,
            entries: Vec::new(),
            more: false,
        };
        if since >= inner.generation {
            return page;
        }

        let remaining = inner.entries.range((Bound::Excluded(after), Bound::Unbounded));
        for (id, entry) in remaining.filter(|(_, entry)| entry.generation > since) {
            if page.entries.len() == limit {
                page.more = true;
                break;
            }
            page.entries.push(InventoryEntry {
                repository: *id,
                generation: entry.generation,
                present: entry.observed.is_some(),
                changed: entry.changed,
                bytes: entry.bytes,
                version: entry.version,
                record_version: entry.record_version,
            });
        }
        page
    }

    /// Blocks.
    pub(crate) fn stored_version(&self, repository: RepositoryId) -> StoredVersion {
        let generation = self.inner.lock().entries.get(&repository).map(|entry| entry.generation);
        let version = self.committed_version(repository);
        StoredVersion { repository, version, generation: generation.unwrap_or(0) }
    }

    pub(crate) fn progress(&self) -> ScanProgress {
        let inner = self.inner.lock();
        let percent = inner.first_scan_percent;
        ScanProgress { generation: inner.generation, complete: inner.complete, percent }
    }

    /// Returns the number of stale git lock files removed since startup.
    pub(crate) fn locks_removed(&self) -> i64 {
        i64::try_from(self.inner.lock().locks_removed).unwrap_or(i64::MAX)
    }

    /// Counts stale git lock files that another operation removed.
    pub(crate) fn record_removed_locks(&self, removed: usize) {
        self.inner.lock().locks_removed += removed as u64;
    }

    /// Returns the highest repository ID in the inventory.
    pub(crate) fn highest(&self) -> RepositoryId {
        self.inner.lock().entries.keys().next_back().copied().unwrap_or(RepositoryId(0))
    }

    /// Returns the last measured size of a repository.
    pub(crate) fn bytes(&self, id: RepositoryId) -> ByteSize {
        self.inner.lock().entries.get(&id).map_or(ByteSize::ZERO, |entry| entry.bytes)
    }

    /// Returns the total size of all repositories and cached bases. A shared file counts once.
    pub(crate) fn used(&self) -> ByteSize {
        let inner = self.inner.lock();
        inner.used.saturating_sub(inner.shared.repeated) + inner.shared.cached + inner.lfs_used
    }

    /// Changes the size of a replica's LFS objects.
    pub(crate) fn resize_lfs(&self, id: RepositoryId, resize: impl FnOnce(ByteSize) -> ByteSize) {
        let mut inner = self.inner.lock();
        let before = inner.lfs_sizes.remove(&id).unwrap_or_default();
        let after = resize(before);
        inner.lfs_sizes.extend(after.nonzero().map(|size| (id, size)));
        inner.lfs_used = inner.lfs_used.saturating_sub(before) + after;
    }

    pub(crate) fn replica_count(&self) -> usize {
        self.inner.lock().replicas
    }

    /// Returns the error that made the last scan incomplete, if any.
    pub(crate) fn scan_error(&self) -> Option<String> {
        self.inner.lock().scan_error.clone()
    }

    /// Records the current state as expected. The `changed` flag stays set if it was raised after
    /// the given generation.
    fn record_expected(
        &self,
        id: RepositoryId,
        snapshot: Option<&DiskSnapshot>,
        snapshot_generation: i64,
    ) -> io::Result<i64> {
        let bytes = match snapshot {
            Some(_) => fingerprint::disk_usage(&self.layout.repository(id))?,
            None => ByteSize::ZERO,
        };
        let version = self.committed_version(id);

        let mut inner = self.inner.lock();
        let changed_since = inner
            .entries
            .get(&id)
            .is_some_and(|entry| entry.changed && entry.generation > snapshot_generation);
        let links_corrupt = inner.record_links(id, snapshot);
        let digest = snapshot.map(|snapshot| snapshot.digest);
        let generation = inner.update_entry(id, |entry| {
            entry.expected = digest;
            entry.observed = digest;
            entry.changed = changed_since || links_corrupt;
            entry.bytes = bytes;
            entry.version = version;
            entry.non_pack_bytes = snapshot.map_or(0, |snapshot| snapshot.non_pack_bytes(bytes));
        });
        let entry = inner.entries.get(&id).copied().unwrap_or_default();
        drop(inner);
        self.persist(id, entry)?;
        Ok(if entry.changed { snapshot_generation } else { generation })
    }

    fn update_and_persist(
        &self,
        id: RepositoryId,
        change: impl FnOnce(&mut Entry),
    ) -> io::Result<()> {
        let mut inner = self.inner.lock();
        inner.update_entry(id, change);
        let entry = inner.entries.get(&id).copied().unwrap_or_default();
        drop(inner);
        self.persist(id, entry)
    }

    /// Persists the expected state without fsync. Losing it in a power failure only causes an extra
    /// verification.
    fn persist(&self, id: RepositoryId, entry: Entry) -> io::Result<()> {
        let path = self.layout.fingerprint_file(id);
        let Some(expected) = entry.expected else {
            return match std::fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
        };
        let text = serde_json::to_vec(&PersistedEntry {
            expected,
            non_pack_bytes: entry.non_pack_bytes,
            version: entry.version,
        })?;
        durable::write_json(&path, &text, Durability::Atomic)
    }

    /// Returns the last committed version from the identity file, or 0 if the file is unreadable.
    fn committed_version(&self, id: RepositoryId) -> i64 {
        identity::read(&self.layout.identity(id)).map_or(0, |identity| identity.version)
    }
}

impl InventoryState {
    fn record_use(&mut self, id: RepositoryId) {
        if self.entries.contains_key(&id) {
            self.recent.record(id, Instant::now());
        }
    }

    fn is_being_written(&self, id: RepositoryId) -> bool {
        self.activity.get(&id).is_some_and(|activity| activity.writing > 0)
    }

    /// Records the replica's shared files. Returns whether it has begun to link a corrupt one.
    fn record_links(&mut self, id: RepositoryId, snapshot: Option<&DiskSnapshot>) -> bool {
        self.shared.set(id, snapshot.map(|snapshot| snapshot.linked.as_slice()).unwrap_or_default())
    }

    /// Updates an entry under a new generation and maintains the byte total.
    fn update_entry(&mut self, id: RepositoryId, change: impl FnOnce(&mut Entry)) -> i64 {
        self.generation += 1;
        let entry = self.entries.entry(id).or_default();
        self.used = self.used.saturating_sub(entry.bytes);
        self.replicas -= usize::from(entry.observed.is_some());
        change(entry);
        self.replicas += usize::from(entry.observed.is_some());
        entry.generation = self.generation;
        self.used += entry.bytes;
        if entry.changed {
            self.invalidate_cache(id);
        }
        self.generation
    }

    fn invalidate_cache(&self, id: RepositoryId) {
        self.refs.expire(id);
        if let Some(cache) = &self.cache {
            cache.invalidate(id, Scope::Objects);
        }
    }
}

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        let mut inner = self.inventory.inner.lock();
        // The work may have been aborted halfway.
        inner.record_use(self.id);
        let Some(activity) = inner.activity.get_mut(&self.id) else { return };
        if self.writes {
            activity.writing = activity.writing.saturating_sub(1);
        } else {
            activity.verifying = None;
        }
        if activity.writing == 0 && activity.verifying.is_none() {
            inner.activity.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests;
