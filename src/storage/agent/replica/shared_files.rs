//! Checks the files that a fork shares with other replicas, once for all of them.
//!
//! Only scrubs verify the objects of a base one by one, and all other checks compare each
//! file with its checksum. A corrupt file is evicted from the base cache, and every replica that
//! links it is flagged and reported as corrupt until it is rebuilt. That includes a base's bitmap
//! and commit-graph, which a fork cannot regenerate without ending the sharing.

use super::base::{self, LinkedBase};
use super::inventory::FileIdentity;
use super::store::check_budget::Check;
use super::store::shared_reads::{CleanRead, Reuse};
use super::store::{OperationContext, ReplicaStore};
use super::{git_dir, packs};
use crate::traffic::pace::Pace;
use crate::{disk, errors};
use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use trued_git::io_error::read_error;
use trued_model::ByteSize;
use trued_model::base::BaseId;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};

/// What a new replica costs apart from its base, in the units of the check budget.
const LINK_COST: ByteSize = ByteSize::mib(32);

/// A fork's base, and the top-ups that it links.
#[derive(Debug)]
pub(crate) struct SharedFiles {
    id: RepositoryId,
    replica: PathBuf,
    format: ObjectFormat,
    pub(crate) base: LinkedBase,
    /// The files that end with a checksum, relative to the replica.
    paths: Vec<PathBuf>,
}

impl SharedFiles {
    pub(crate) fn new(
        id: RepositoryId,
        replica: &Path,
        format: ObjectFormat,
        base: LinkedBase,
    ) -> Self {
        let mut paths = base.files.clone();
        paths.retain(|path| path.to_str().is_some_and(packs::is_listable));
        Self { id, replica: replica.to_owned(), format, base, paths }
    }

    /// Returns `None` if the replica has no base or cannot be listed. The caller then checks all
    /// its files as those of any replica, which reports the failure.
    pub(crate) async fn of(
        store: &ReplicaStore,
        id: RepositoryId,
        format: ObjectFormat,
    ) -> Option<Self> {
        let replica = store.layout.repository(id);
        let listed = disk::blocking(move || {
            let Some(base) = base::of_replica(&replica, format)? else { return Ok(None) };
            let mut shared = Self::new(id, &replica, format, base);
            shared.add_top_ups(&packs::scan(&replica)?.linked);
            Ok(Some(shared))
        });
        listed.await.ok().flatten()
    }

    /// `linked` names the replica's packs that have other links.
    pub(crate) fn add_top_ups(&mut self, linked: &BTreeSet<String>) {
        for pack in linked {
            if *pack != self.base.pack {
                self.paths.extend(["pack", "idx"].map(|end| base::pack_file(pack, end)));
            }
        }
    }

    /// Restricts the checks to the top-ups.
    pub(crate) fn skip_base(&mut self) {
        self.paths.retain(|path| !self.base.files.contains(path));
    }

    pub(crate) fn has_file(&self, path: &Path) -> bool {
        self.paths.iter().any(|shared| shared == path)
    }

    pub(crate) fn has_pack(&self, pack: &str) -> bool {
        self.paths.contains(&base::pack_file(pack, "pack"))
    }

    /// Returns `Corrupt` if a file is known to be corrupt or does not match its checksum.
    pub(crate) async fn check(
        &self,
        store: &ReplicaStore,
        reuse: Reuse,
        pace: &Pace,
    ) -> Result<(), RpcError> {
        self.check_files(store, reuse, pace, |_| true).await
    }

    /// Like [`Self::check`], at full speed and as a phase of an operation.
    pub(crate) async fn check_now(
        &self,
        store: &ReplicaStore,
        reuse: Reuse,
        work: &OperationContext,
    ) -> Result<(), RpcError> {
        let unlimited = Pace::default();
        as_phase(work, self.check(store, reuse, &unlimited)).await
    }

    /// Like [`Self::check_now`], without reading the packs. Call this before deleting corrupt
    /// derived files, which would leave them in the cache and in the other forks.
    pub(crate) async fn check_indexes(
        &self,
        store: &ReplicaStore,
        work: &OperationContext,
    ) -> Result<(), RpcError> {
        let unlimited = Pace::default();
        let is_index = |path: &Path| path.extension().is_none_or(|end| end != "pack");
        as_phase(work, self.check_files(store, Reuse::Untouched, &unlimited, is_index)).await
    }

    /// Runs `is_corrupt` on the base's pack, unless a sibling did within `period`. A main pack was
    /// linked on the strength of its checksum, which also covers what was damaged before writing.
    pub(crate) async fn verify_objects(
        &self,
        store: &ReplicaStore,
        period: Duration,
        work: &OperationContext,
        is_corrupt: impl Future<Output = Result<bool, RpcError>>,
    ) -> Result<(), RpcError> {
        let path = base::pack_file(&self.base.pack, "pack");
        // A repack may have unlinked the file since it was listed.
        let Ok(metadata) = tokio::fs::symlink_metadata(self.replica.join(&path)).await else {
            return Ok(());
        };
        let file = SharedFile::new(&path, &metadata);
        let reads = store.shared_reads.of(file.identity);
        let mut verified = as_phase(work, async { Ok(reads.verified.lock().await) }).await?;
        if verified.is_some_and(|started| started.elapsed() < period) {
            return Ok(());
        }
        let started = Instant::now();
        if store.inventory.is_corrupt(file.identity) || is_corrupt.await? {
            return Err(self.condemn(store, &file).await);
        }
        *verified = Some(started);
        Ok(())
    }

    async fn check_files(
        &self,
        store: &ReplicaStore,
        reuse: Reuse,
        pace: &Pace,
        is_read: fn(&Path) -> bool,
    ) -> Result<(), RpcError> {
        let mut files = Vec::new();
        for path in &self.paths {
            let metadata = match tokio::fs::symlink_metadata(self.replica.join(path)).await {
                Ok(metadata) => metadata,
                // A repack may have unlinked the file since it was listed.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(read_error("cannot inspect a shared file", &error)),
            };
            let file = SharedFile::new(path, &metadata);
            if store.inventory.is_corrupt(file.identity) {
                return Err(self.condemn(store, &file).await);
            }
            if is_read(path) {
                files.push(file);
            }
        }
        for file in &files {
            self.check_file(store, file, reuse, pace).await?;
        }
        Ok(())
    }

    async fn check_file(
        &self,
        store: &ReplicaStore,
        file: &SharedFile<'_>,
        reuse: Reuse,
        pace: &Pace,
    ) -> Result<(), RpcError> {
        let reads = store.shared_reads.of(file.identity);
        let _turn = match reuse {
            Reuse::Period(_) => reads.throttled.lock().await,
            Reuse::Never | Reuse::Untouched | Reuse::Recent | Reuse::Any | Reuse::Since(_) => {
                reads.urgent.lock().await
            }
        };
        if store.inventory.is_corrupt(file.identity) {
            return Err(self.condemn(store, file).await);
        }
        let last = *reads.last.lock();
        if last.is_some_and(|last| last.satisfies(reuse, self.id, file.changed)) {
            return Ok(());
        }

        let started = Instant::now();
        let path = self.replica.join(file.path);
        match store.checksums.is_intact(&path, self.format, pace).await {
            Ok(true) => {
                let finished = Instant::now();
                let read = CleanRead { reader: self.id, changed: file.changed, started, finished };
                *reads.last.lock() = Some(read);
                Ok(())
            }
            Ok(false) => Err(self.condemn(store, file).await),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => match read_error("cannot read a shared file", &error) {
                error if error.code == RpcErrorCode::Corrupt => {
                    Err(self.condemn(store, file).await)
                }
                error => Err(error),
            },
        }
    }

    /// Evicts a corrupt file and then flags the replicas that link it, whose rebuilds must not find
    /// it in the cache. Returns the error that describes it.
    async fn condemn(&self, store: &ReplicaStore, file: &SharedFile<'_>) -> RpcError {
        let bases = Arc::clone(&store.bases);
        let inventory = Arc::clone(&store.inventory);
        let replica = self.replica.clone();
        let base = self.base.clone();
        let identity = file.identity;
        let is_of_base = base.files.iter().any(|path| path == file.path);
        let recorded = disk::blocking(move || {
            let evict = || {
                // The entry may already be the new copy that healed forks share.
                let is_cached = is_of_base && bases.shares(&replica, &base)?;
                if is_cached { bases.evict(base.id) } else { Ok(()) }
            };
            let evicted = evict();
            let recorded = inventory.record_corrupt(identity).map_err(|error| {
                RpcError::new(RpcErrorCode::Failed, format!("cannot list it as corrupt: {error}"))
            });
            evicted.and(recorded)
        });
        let path = file.path.display().to_string();
        if let Err(error) = recorded.await {
            tracing::warn!(%error, path, "cannot withdraw a corrupt shared file");
        }
        let message = format!("{path}, which forks share, is corrupt");
        RpcError::new(RpcErrorCode::Corrupt, message)
    }
}

struct SharedFile<'a> {
    path: &'a Path,
    identity: FileIdentity,
    changed: [i64; 2],
}

impl<'a> SharedFile<'a> {
    fn new(path: &'a Path, metadata: &Metadata) -> Self {
        Self { path, identity: metadata.into(), changed: [metadata.ctime(), metadata.ctime_nsec()] }
    }
}

/// Links a cached base into the staged replica of repository `id`, unless the base is absent or
/// turns out to be corrupt. The base is read once its links have paid for that, and otherwise as
/// `unpaid` requires.
pub(crate) async fn link_intact_base(
    store: &ReplicaStore,
    base: BaseId,
    id: RepositoryId,
    format: ObjectFormat,
    staged: &Path,
    unpaid: Reuse,
    work: &OperationContext,
) -> Result<Option<LinkedBase>, RpcError> {
    let bases = Arc::clone(&store.bases);
    let path = staged.to_owned();
    let Some(linked) = disk::blocking(move || bases.link(base, &path)).await? else {
        return Ok(None);
    };
    let is_paid = store.check_budget.pay(Check::Base(base), LINK_COST, linked.bytes);
    let reuse = if is_paid { Reuse::Since(Instant::now()) } else { unpaid };
    let shared = SharedFiles::new(id, staged, format, linked);
    match shared.check_now(store, reuse, work).await {
        Err(error) if error.code == RpcErrorCode::Corrupt => {
            let links: Vec<_> = shared.base.files.iter().map(|file| staged.join(file)).collect();
            disk::blocking(move || disk::remove_files(&links)).await?;
            Ok(None)
        }
        result => result.map(|()| Some(shared.base)),
    }
}

/// Runs a check as a phase of an operation.
pub(crate) async fn as_phase<T>(
    work: &OperationContext,
    check: impl Future<Output = Result<T, RpcError>>,
) -> Result<T, RpcError> {
    work.wait_for("checking shared files", check).await.ok_or_else(errors::cancelled)?
}

/// Call this when a replica appears to be corrupt. Returns whether a shared file is, in which case
/// the other replicas that link it have been flagged.
pub(crate) async fn has_corrupt_shared_file(store: &ReplicaStore, id: RepositoryId) -> bool {
    let Ok(replica) = git_dir::open(store, id).await else { return false };
    let Some(shared) = SharedFiles::of(store, id, replica.format).await else {
        return has_corrupt_main_pack(store, &replica).await;
    };
    let checked = shared.check(store, Reuse::Untouched, &Pace::default()).await;
    checked.is_err_and(|error| error.code == RpcErrorCode::Corrupt)
}

/// The same for a parent, whose main pack may be the base of its forks. Their checks, or the next
/// fork, evict it from the cache.
async fn has_corrupt_main_pack(store: &ReplicaStore, replica: &git_dir::OpenReplica) -> bool {
    let path = replica.path.clone();
    let Ok(objects) = disk::blocking(move || packs::scan(&path)).await else { return false };
    let mut has_any = false;
    for pack in &objects.linked {
        for extension in ["pack", "idx"] {
            let path = replica.path.join(base::pack_file(pack, extension));
            if let Ok(metadata) = tokio::fs::symlink_metadata(&path).await
                && let Ok(false) =
                    store.checksums.is_intact(&path, replica.format, &Pace::default()).await
            {
                let inventory = Arc::clone(&store.inventory);
                // If this fails, each fork finds the damage by itself.
                let record = move || Ok(inventory.record_corrupt((&metadata).into()));
                let _ = disk::blocking(record).await;
                has_any = true;
            }
        }
    }
    has_any
}

/// Like [`has_corrupt_shared_file`], as a phase of an operation.
pub(crate) async fn diagnose_shared_files(
    store: &ReplicaStore,
    id: RepositoryId,
    work: &OperationContext,
) -> bool {
    let check = has_corrupt_shared_file(store, id);
    work.wait_for("checking shared files", check).await == Some(true)
}
