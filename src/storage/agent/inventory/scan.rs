//! The inventory scan: periodically fingerprints every repository and records changes.
//!
//! The first scan runs at full speed because the fileserver does not count towards replication
//! until it completes. So does the scan after an aborted one. Other scans are spread over their
//! period.
//!
//! An unreadable repository is flagged without affecting the others. A temporary lack of file
//! descriptors or memory aborts the scan. If the root is unreadable or no longer belongs to this
//! agent (an unmounted disk), nothing is recorded, so that its repositories are not reported as
//! lost. The scan also removes lock files left by killed git processes, provided that the
//! repository's lock shows that no git is running.

use super::fingerprint::{DiskSnapshot, disk_usage, inspect, is_permanent};
use super::{Inventory, InventoryState, PersistedEntry};
use crate::disk::{self, contents_if_readable};
use crate::fencing::EpochRegistry;
use crate::root::{self, RootOwner};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_git::io_error::is_transient;
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_runtime::periodic::Ticker;

/// A scan sleeps only when it is at least this far ahead of its schedule.
const MIN_PAUSE: Duration = Duration::from_millis(20);
/// Age at which a lock file is stale. Git's lock timeouts are 8 s, and an attempt's lease is one
/// minute by default.
const STALE_LOCK_AGE: Duration = Duration::from_secs(90);
/// Spreads a scan of 10,000 repositories over one minute.
const TIME_PER_REPOSITORY: Duration = Duration::from_millis(6);
/// Maximum time over which a scan is spread.
const MAX_PERIOD: Duration = Duration::from_mins(15);

/// Returns the time over which a scan of this many repositories is spread.
fn scan_period(repositories: usize, min_period: Duration) -> Duration {
    let total = TIME_PER_REPOSITORY.saturating_mul(u32::try_from(repositories).unwrap_or(u32::MAX));
    total.min(MAX_PERIOD).max(min_period)
}

#[derive(Debug)]
pub(crate) struct InventoryScanner {
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) epochs: Arc<EpochRegistry>,
    pub(crate) owner: RootOwner,
    /// Minimum time between the starts of two scans.
    pub(crate) min_period: Duration,
}

/// State of a running scan.
#[derive(Debug)]
struct ScanPass {
    number: u32,
    started: Instant,
    /// Target duration, or `None` to run at full speed.
    spread: Option<Duration>,
    /// Number of repositories that were known when the scan started.
    expected: usize,
    visited: usize,
}

impl InventoryScanner {
    /// Scans repeatedly until cancelled.
    pub(crate) async fn run(self: Arc<Self>, cancel: CancellationToken) {
        // Continue the numbering after a panic restart: only the first scan after startup may
        // assume that no git is running.
        let mut number = self.inventory.last_scan_number();
        let mut full_speed = true;
        let mut next = Instant::now();
        let mut ticker = Ticker::immediate(&cancel);
        while ticker.tick_on(tokio::time::sleep_until(next)).await {
            number += 1;
            let started = Instant::now();
            let expected = self.inventory.inner.lock().entries.len();
            let period = scan_period(expected, self.min_period);
            let spread = (!full_speed).then_some(period);
            let pass = ScanPass { number, started, spread, expected, visited: 0 };
            let Some(result) = cancel.run_until_cancelled(self.scan(pass)).await else { return };

            // The error is reported until a scan completes, so retry soon and at full speed.
            full_speed = result.is_err();
            next = if full_speed { Instant::now() + self.min_period } else { started + period };
            let scan_error =
                result.err().map(|error| format!("cannot read the repositories: {error}"));
            self.inventory.record_scan_end(scan_error);
        }
    }

    /// Runs one scan at full speed, as at startup.
    #[cfg(test)]
    pub(super) async fn scan_once(self: &Arc<Self>) -> io::Result<()> {
        let expected = self.inventory.inner.lock().entries.len();
        self.scan(ScanPass {
            number: 1,
            started: Instant::now(),
            spread: None,
            expected,
            visited: 0,
        })
        .await
    }

    /// Scans all repositories on disk, then the known ones that were not found. After an error, the
    /// state of the remaining ones is unknown.
    async fn scan(self: &Arc<Self>, mut pass: ScanPass) -> io::Result<()> {
        self.check_root().await?;
        let bases = self.inventory.layout.bases();
        let cached = blocking(move || Ok(disk::unshared_usage(&bases))).await?;
        self.inventory.inner.lock().shared.cached = cached;
        for shard in self.list_shards().await? {
            let this = Arc::clone(self);
            let ids = blocking(move || this.ids_in(&shard)).await?;
            for id in ids {
                self.visit(id, &mut pass).await?;
            }
        }

        let unvisited: Vec<RepositoryId> = {
            let inner = self.inventory.inner.lock();
            inner
                .entries
                .iter()
                .filter(|(_, entry)| entry.last_scan != pass.number)
                .map(|(id, _)| *id)
                .collect()
        };
        for id in unvisited {
            self.visit(id, &mut pass).await?;
        }
        Ok(())
    }

    async fn visit(self: &Arc<Self>, id: RepositoryId, pass: &mut ScanPass) -> io::Result<()> {
        pass.visited += 1;
        pass.pause().await;
        let this = Arc::clone(self);
        let number = pass.number;
        blocking(move || {
            this.scan_repository(id, number)?;
            // Afterwards, each delivery of a record refreshes its version.
            if !this.inventory.progress().complete {
                this.inventory.refresh_record_version(id)?;
            }
            Ok(())
        })
        .await
    }

    /// Scans one repository. An error concerns the root, not this repository.
    pub(super) fn scan_repository(
        self: &Arc<Self>,
        id: RepositoryId,
        scan_number: u32,
    ) -> io::Result<()> {
        self.scan_repository_with(id, scan_number, |before, persisted| {
            self.inspect_repository(id, before, persisted)
        })
    }

    /// Like [`Self::scan_repository`], with a custom inspection function.
    pub(super) fn scan_repository_with(
        &self,
        id: RepositoryId,
        scan_number: u32,
        inspect: impl FnOnce(PriorState, Option<PersistedEntry>) -> io::Result<Inspection>,
    ) -> io::Result<()> {
        let _lock = self.inventory.lock_files(id);
        let Some(before) = self.inventory.begin_visit(id, scan_number) else { return Ok(()) };
        let persisted = if before.known { None } else { self.inventory.persisted(id)? };
        let inspection = match inspect(before, persisted) {
            Ok(found) => found,
            Err(error) if is_transient(&error) => return Err(error),
            Err(error) => {
                // If `fleet.json` is unreadable too, the fault is not in this repository.
                self.check_owner()?;
                // Flag the unreadable repository for verification and continue with the others.
                let unreadable =
                    Inspection { snapshot: Some(DiskSnapshot::unreadable()), non_pack_bytes: None };
                if self.inventory.observe(id, before, &unreadable, persisted) {
                    tracing::warn!(repository.id = id.0, %error, "cannot inspect repository");
                }
                return Ok(());
            }
        };

        if inspection.snapshot.is_none() {
            // Distinguish a deleted repository from an unmounted or replaced disk.
            self.check_owner()?;
        }
        self.inventory.observe(id, before, &inspection, persisted);
        Ok(())
    }

    fn inspect_repository(
        self: &Arc<Self>,
        id: RepositoryId,
        before: PriorState,
        persisted: Option<PersistedEntry>,
    ) -> io::Result<Inspection> {
        let path = self.inventory.layout.repository(id);
        let mut snapshot = inspect(&path)?;
        if let Some(found) = &snapshot
            && !found.locks.is_empty()
            && self.remove_stale(id, &found.locks, before.scan_number)
        {
            snapshot = inspect(&path)?;
        }
        let non_pack_bytes = match &snapshot {
            Some(found) if !before.known => Some(non_pack_bytes(&path, found, persisted)?),
            _ => None,
        };
        Ok(Inspection { snapshot, non_pack_bytes })
    }

    /// Removes stale lock files. Returns whether any was removed.
    fn remove_stale(
        self: &Arc<Self>,
        id: RepositoryId,
        locks: &[PathBuf],
        scan_number: u32,
    ) -> bool {
        // The first scan ignores the age: the write lock below proves that no git is running.
        let at_start = scan_number == 1;
        let stale: Vec<&PathBuf> =
            locks.iter().filter(|path| at_start || is_older_than(path, STALE_LOCK_AGE)).collect();
        if stale.is_empty() {
            return false;
        }

        let Some(_writer) = self.epochs.try_write(id) else { return false };
        let mut removed = 0;
        for path in stale {
            match std::fs::remove_file(path) {
                Ok(()) => {
                    removed += 1;
                    tracing::warn!(
                        repository.id = id.0,
                        path = %path.display(),
                        "removed stale git lock file"
                    );
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(
                        repository.id = id.0,
                        path = %path.display(),
                        %error,
                        "cannot remove stale git lock file"
                    );
                }
            }
        }
        self.inventory.inner.lock().locks_removed += removed;
        removed > 0
    }

    async fn check_root(self: &Arc<Self>) -> io::Result<()> {
        let this = Arc::clone(self);
        blocking(move || this.check_owner()).await
    }

    fn check_owner(&self) -> io::Result<()> {
        match root::owner(&self.inventory.layout)? {
            Some(owner) if owner == self.owner => Ok(()),
            _ => Err(io::Error::other("the root directory has changed since the agent started")),
        }
    }

    async fn list_shards(self: &Arc<Self>) -> io::Result<Vec<PathBuf>> {
        let top = self.inventory.layout.repositories();
        blocking(move || {
            let mut shards = Vec::new();
            for high in list_directory(&top)? {
                shards.extend(list_shard(&high)?);
            }
            Ok(shards)
        })
        .await
    }

    /// Lists the repositories in a shard, including those of which only the `.seen` file remains.
    fn ids_in(&self, shard: &Path) -> io::Result<Vec<RepositoryId>> {
        let mut ids: Vec<RepositoryId> = list_shard(shard)?
            .iter()
            .filter(|path| {
                path.extension().is_some_and(|extension| extension == "git" || extension == "seen")
            })
            .filter_map(|path| path.file_stem()?.to_str()?.parse().ok().map(RepositoryId))
            // Ignore misplaced entries: `1.git` in the shard of repository 2 is not repository 1.
            .filter(|id| self.inventory.layout.repository(*id).parent() == Some(shard))
            .collect();
        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }
}

impl ScanPass {
    /// Sleeps until the next repository is due.
    async fn pause(&self) {
        let Some(spread) = self.spread else { return };
        let expected = u32::try_from(self.expected.max(1)).unwrap_or(u32::MAX);
        let visited = u32::try_from(self.visited).unwrap_or(u32::MAX).min(expected);
        let due_at = self.started + (spread / expected).saturating_mul(visited.saturating_sub(1));
        if due_at > Instant::now() + MIN_PAUSE {
            tokio::time::sleep_until(due_at).await;
        }
    }
}

/// What a scan found in one repository.
#[derive(Debug)]
pub(super) struct Inspection {
    /// `None` if the repository does not exist.
    snapshot: Option<DiskSnapshot>,
    /// Measured only for a repository that the inventory does not know yet.
    non_pack_bytes: Option<i64>,
}

/// A repository's inventory state before it is inspected.
#[derive(Debug, Clone, Copy)]
pub(super) struct PriorState {
    known: bool,
    generation: i64,
    scan_number: u32,
}

impl Inventory {
    fn record_scan_end(&self, error: Option<String>) {
        let mut inner = self.inner.lock();
        inner.complete |= error.is_none();
        inner.scan_error = error;
    }

    fn last_scan_number(&self) -> u32 {
        self.inner.lock().entries.values().map(|entry| entry.last_scan).max().unwrap_or(0)
    }

    /// Marks the repository as visited. Returns `None` if it is being written and must be skipped.
    fn begin_visit(&self, id: RepositoryId, scan_number: u32) -> Option<PriorState> {
        let mut inner = self.inner.lock();
        let mut prior = PriorState { known: false, generation: 0, scan_number };
        if let Some(entry) = inner.entries.get_mut(&id) {
            entry.last_scan = scan_number;
            prior.known = true;
            prior.generation = entry.generation;
        }
        if inner.is_being_written(id) { None } else { Some(prior) }
    }

    /// Records a scan result unless the agent has written to the repository since. Returns whether
    /// the entry changed.
    fn observe(
        &self,
        id: RepositoryId,
        before: PriorState,
        inspection: &Inspection,
        persisted: Option<PersistedEntry>,
    ) -> bool {
        let mut inner = self.inner.lock();
        let current = inner.entries.get(&id).map(|entry| entry.generation);
        let modified_since = current.unwrap_or_default() != before.generation;
        if modified_since || inner.is_being_written(id) {
            return false;
        }
        inner.observe(id, before, inspection, persisted)
    }

    /// Scans a repository that the first scan has not reached yet. The caller has locked its files.
    pub(super) fn load_if_unknown(&self, id: RepositoryId) -> io::Result<()> {
        if self.inner.lock().entries.contains_key(&id) {
            return Ok(());
        }
        let path = self.layout.repository(id);
        let persisted = self.persisted(id)?;
        let snapshot = inspect(&path)?;
        let bytes = snapshot.as_ref().map(|found| non_pack_bytes(&path, found, persisted));
        let inspection = Inspection { snapshot, non_pack_bytes: bytes.transpose()? };
        let before = PriorState { known: false, generation: 0, scan_number: 0 };
        self.inner.lock().observe(id, before, &inspection, persisted);
        Ok(())
    }

    /// Reads the expected state persisted by the last write of this or a previous agent.
    fn persisted(&self, id: RepositoryId) -> io::Result<Option<PersistedEntry>> {
        let text = contents_if_readable(std::fs::read(self.layout.fingerprint_file(id)))?;
        Ok(text.and_then(|text| serde_json::from_slice(&text).ok()))
    }
}

impl InventoryState {
    /// Records a scan result. Returns whether the entry changed.
    fn observe(
        &mut self,
        id: RepositoryId,
        before: PriorState,
        inspection: &Inspection,
        persisted: Option<PersistedEntry>,
    ) -> bool {
        let old = self.entries.get(&id).copied().unwrap_or_default();
        let snapshot = inspection.snapshot.as_ref();
        let digest = snapshot.map(|snapshot| snapshot.digest);
        let links_corrupt = self.record_links(id, snapshot);
        if before.known && old.observed == digest && !links_corrupt {
            return false;
        }
        self.update_entry(id, |entry| {
            if !before.known {
                entry.expected = persisted.map(|persisted| persisted.expected);
                entry.version = persisted.map_or(0, |persisted| persisted.version);
            }
            entry.last_scan = before.scan_number;
            entry.observed = digest;
            entry.non_pack_bytes = inspection.non_pack_bytes.unwrap_or(entry.non_pack_bytes);
            entry.bytes = snapshot.map_or(ByteSize::ZERO, |snapshot| {
                ByteSize::from_i64(
                    snapshot.pack_bytes.as_i64().saturating_add(entry.non_pack_bytes),
                )
            });
            entry.changed = entry.changed || entry.expected != digest || links_corrupt;
        });
        true
    }
}

/// Returns the size of a repository excluding packs, from the last write if possible.
fn non_pack_bytes(
    path: &Path,
    snapshot: &DiskSnapshot,
    persisted: Option<PersistedEntry>,
) -> io::Result<i64> {
    match persisted {
        Some(persisted) => Ok(persisted.non_pack_bytes),
        None => Ok(snapshot.non_pack_bytes(disk_usage(path)?)),
    }
}

/// Lists a shard directory. A permanently unreadable directory is treated as empty, so that the
/// scan of the others continues.
fn list_shard(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match list_directory(directory) {
        Err(error) if is_permanent(&error) => {
            tracing::warn!(path = %directory.display(), %error, "cannot read shard directory");
            Ok(Vec::new())
        }
        other => other,
    }
}

fn list_directory(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = match std::fs::read_dir(directory) {
        Ok(entries) => {
            entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<Vec<_>>>()?
        }
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            return Ok(Vec::new());
        }
        Err(error) => return Err(error),
    };
    paths.sort_unstable();
    Ok(paths)
}

/// Compares the file's modification time with the local clock. A clock that moved backwards makes
/// no file old.
fn is_older_than(path: &Path, age: Duration) -> bool {
    let now = crate::system_time(trued_runtime::clock::now());
    std::fs::symlink_metadata(path)
        .and_then(|metadata| metadata.modified())
        .is_ok_and(|modified| modified + age < now)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    trued_runtime::blocking::run(work).await.map_err(io::Error::other)?
}
