//! The fileserver's cache of bases and top-ups, from which new replicas link them.
//!
//! An entry is only ever made of links to the checked files of a replica, and no replica depends
//! on it, so any entry may be removed at any time. Entries are synced in the staging directory and
//! renamed in, and they are renamed out before they are deleted: a crash leaves each whole or gone.
//!
//! An entry that cannot be linked is removed, and the next replica supplies a new copy. That also
//! handles the file system's limit on links, which is 65,000 for ext4.

use std::collections::HashMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use trued_model::base::BaseId;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcError;
use trued_pack::connectivity::PeeledTags;
use trued_runtime::shutdown::failpoint;

use super::entry::{self, Record};
use super::{LinkedBase, pack_file, regular_file};
use crate::disk::layout::RootLayout;
use crate::disk::{self, durable, pack_files};
use crate::replica::file_checksums;

/// How long an entry stays after the last replica has unlinked it.
const RETENTION: Duration = Duration::from_hours(24);
/// The subdirectory of a base's entry that holds the entries of its top-ups.
const TOP_UPS: &str = "top-ups";
/// Top-ups per base. The oldest makes room for a new one.
const MAX_TOP_UPS: usize = 16;

/// Names what a set of tips adds to a base. The fork that cached it reached all the base's tips.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TopUp {
    base: BaseId,
    tips: blake3::Hash,
}

impl TopUp {
    pub(crate) fn new(base: BaseId, tips: &[String]) -> Self {
        let mut sorted: Vec<_> = tips.iter().collect();
        sorted.sort_unstable();
        let mut hasher = blake3::Hasher::new();
        for tip in sorted {
            hasher.update(tip.as_bytes());
        }
        Self { base, tips: hasher.finalize() }
    }
}

/// The entries under `ROOT/bases`. Every method blocks unless it is async.
#[derive(Debug)]
pub(crate) struct BaseCache {
    layout: RootLayout,
    /// Read while files are linked, and written while an entry is renamed. Never held for a sync.
    renames: RwLock<()>,
    /// See [`Self::lock`].
    builders: Mutex<HashMap<BaseId, Weak<AsyncMutex<()>>>>,
    /// Numbers the temporary directories. The agent deletes those of a crash when it starts.
    temporaries: AtomicU64,
    /// Whether a purge may have missed an entry. That includes one which a crash interrupted.
    is_sweep_due: AtomicBool,
}

impl BaseCache {
    pub(crate) fn new(layout: RootLayout) -> Self {
        Self {
            layout,
            renames: RwLock::default(),
            builders: Mutex::default(),
            temporaries: AtomicU64::new(0),
            is_sweep_due: AtomicBool::new(true),
        }
    }

    /// Waits until nobody else builds or downloads this base. Try [`Self::link`] again afterwards.
    pub(crate) async fn lock(&self, id: BaseId) -> OwnedMutexGuard<()> {
        let lock = {
            let mut builders = self.builders.lock();
            builders.retain(|_, lock| lock.strong_count() > 0);
            let lock = builders.get(&id).and_then(Weak::upgrade).unwrap_or_default();
            builders.insert(id, Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    /// Links a base into a staged replica, without syncing. Returns `None` if it is absent, has
    /// changed since it was adopted, or cannot be linked.
    pub(crate) fn link(
        &self,
        id: BaseId,
        into_replica: &Path,
    ) -> Result<Option<LinkedBase>, RpcError> {
        self.link_or_remove(&self.layout.base(id), |path| {
            let Some(record) = Record::read(path)? else { return Ok(None) };
            let found = super::find(path, ObjectFormat::ALL)?;
            let Some(base) = found.filter(|base| base.id == id) else { return Ok(None) };
            Ok(entry::link_files(path, into_replica, &record.paths())?.then_some(base))
        })
    }

    /// Makes a replica's verified base the entry, unless there is one or links are impossible.
    pub(crate) fn adopt(&self, replica: &Path, base: &LinkedBase) -> Result<(), RpcError> {
        disk::create_directories(&self.layout.bases())?;
        self.insert(&self.layout.base(base.id), replica, &base.files, &PeeledTags::new())
    }

    /// Whether the replica's base pack is the very file that the entry has.
    pub(crate) fn shares(&self, replica: &Path, base: &LinkedBase) -> Result<bool, RpcError> {
        let pack = pack_file(&base.pack, "pack");
        let identify = |directory: &Path| {
            let found = regular_file(&directory.join(&pack));
            found.map(|found| found.map(|metadata| (metadata.dev(), metadata.ino())))
        };
        let cached = identify(&self.layout.base(base.id))?;
        Ok(cached.is_some() && cached == identify(replica)?)
    }

    /// Durably removes a base's entry and its top-ups. Replicas keep their links.
    pub(crate) fn evict(&self, id: BaseId) -> Result<(), RpcError> {
        if self.remove_if(&self.layout.base(id), |_| Ok(true))? {
            return Ok(());
        }
        // Whoever removed the entry may not have synced yet.
        let bases = self.layout.bases();
        if bases.is_dir() { disk::sync(&bases) } else { Ok(()) }
    }

    /// Call this after deleting objects of a repository. Removes every base and top-up that no
    /// replica links, so that the cache holds no object that the replicas do not. That covers what
    /// was built from this repository, and what it was the last to link. It visits every entry, so
    /// routine work uses [`Self::release`].
    pub(crate) fn forget_source(&self, id: RepositoryId) -> Result<(), RpcError> {
        let removed = self.remove_unused(None)?;
        if removed > 0 {
            tracing::debug!(repository.id = id.0, removed, "removed unused bases and top-ups");
        }
        Ok(())
    }

    /// Removes those of a base and its top-ups that no replica links.
    pub(crate) fn release(&self, id: BaseId) -> Result<(), RpcError> {
        self.remove_unused_of(&self.layout.base(id), None).map(drop)
    }

    /// Deletes a quarantined replica and releases its base. Call [`Self::sweep_if_due`] afterwards.
    pub(crate) fn remove_replica(&self, replica: &Path) -> Result<(), RpcError> {
        let base = super::find(replica, ObjectFormat::ALL).ok().flatten();
        let is_untraceable =
            base.is_none() && pack_files::has_shared_pack(&replica.join("objects")).unwrap_or(true);
        let removed = disk::remove_tree(replica)
            .and_then(|()| base.map_or(Ok(()), |base| self.release(base.id)));
        if is_untraceable || removed.is_err() {
            self.require_sweep();
        }
        removed
    }

    /// Call this after unlinking a shared pack whose entry is unknown, such as a main pack.
    pub(crate) fn require_sweep(&self) {
        self.is_sweep_due.store(true, Ordering::SeqCst);
    }

    /// Runs [`Self::forget_source`] if [`Self::remove_replica`] may have missed an entry.
    pub(crate) fn sweep_if_due(&self, id: RepositoryId) -> Result<(), RpcError> {
        if !self.is_sweep_due.swap(false, Ordering::SeqCst) {
            return Ok(());
        }
        self.forget_source(id).inspect_err(|_| self.require_sweep())
    }

    /// Removes the entries that no replica has linked for a day, or on a full disk all that no
    /// replica links. Returns their number.
    pub(crate) fn collect(&self, now: SystemTime, is_disk_full: bool) -> Result<u32, RpcError> {
        self.remove_unused((!is_disk_full).then(|| now - RETENTION))
    }

    pub(crate) fn has_base(&self, id: BaseId) -> Result<bool, RpcError> {
        Ok(Record::read(&self.layout.base(id))?.is_some())
    }

    pub(crate) fn has_top_up(&self, top_up: TopUp) -> Result<bool, RpcError> {
        Ok(Record::read(&self.top_up_path(top_up))?.is_some())
    }

    /// Links a top-up into a staged replica and returns the targets of its tags. The files are
    /// verified first, because nothing evicts a top-up when a scrub finds it corrupt.
    pub(crate) fn link_top_up(
        &self,
        top_up: TopUp,
        into_replica: &Path,
        format: ObjectFormat,
    ) -> Result<Option<PeeledTags>, RpcError> {
        let path = self.top_up_path(top_up);
        let linked = self.link_or_remove(&path, |path| {
            let Some(record) = Record::read(path)? else { return Ok(None) };
            Ok(entry::link_files(path, into_replica, &record.paths())?.then_some(record))
        })?;
        let Some(record) = linked else { return Ok(None) };
        let files = record.paths();
        for file in &files {
            if !file_checksums::has_valid_checksum(&into_replica.join(file), format)? {
                self.remove_if(&path, |_| Ok(true))?;
                entry::unlink_files(into_replica, &files)?;
                return Ok(None);
            }
        }
        Ok(Some(record.peeled))
    }

    /// Caches a replica's verified top-up, if its base is cached. `pack` is `None` if the tips add
    /// no object.
    pub(crate) fn adopt_top_up(
        &self,
        top_up: TopUp,
        replica: &Path,
        pack: Option<&str>,
        peeled: &PeeledTags,
    ) -> Result<(), RpcError> {
        let directory = self.layout.base(top_up.base).join(TOP_UPS);
        match durable::private_directory().create(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                return Err(disk::io_error("cannot create", &directory, &error));
            }
            _ => {}
        }
        let mut cached = subdirectories(&directory)?;
        cached.sort_by_cached_key(|path| fs::metadata(path).and_then(|it| it.modified()).ok());
        for old in cached.iter().rev().skip(MAX_TOP_UPS - 1) {
            self.remove_if(old, |_| Ok(true))?;
        }

        let files_of = |pack| ["pack", "rev", "idx"].map(|extension| pack_file(pack, extension));
        let files: Vec<PathBuf> = pack.into_iter().flat_map(files_of).collect();
        self.insert(&self.top_up_path(top_up), replica, &files, peeled)
    }

    fn top_up_path(&self, top_up: TopUp) -> PathBuf {
        self.layout.base(top_up.base).join(TOP_UPS).join(top_up.tips.to_hex().as_str())
    }

    /// Runs `link` on an entry that exists, and removes the entry if that returns `None`.
    fn link_or_remove<T>(
        &self,
        path: &Path,
        link: impl FnOnce(&Path) -> Result<Option<T>, RpcError>,
    ) -> Result<Option<T>, RpcError> {
        let guard = self.renames.read();
        let Some(found) = inode(path)? else { return Ok(None) };
        let linked = link(path)?;
        drop(guard);
        if linked.is_none() && self.remove_if(path, |path| Ok(inode(path)? == Some(found)))? {
            tracing::info!(path = %path.display(), "removed a cache entry that cannot be linked");
        }
        Ok(linked)
    }

    fn insert(
        &self,
        path: &Path,
        replica: &Path,
        files: &[PathBuf],
        peeled: &PeeledTags,
    ) -> Result<(), RpcError> {
        let temporary = self.temporary();
        let insert = || -> Result<(), RpcError> {
            if !entry::create(&temporary, replica, files, peeled)? {
                return Ok(());
            }
            failpoint("base.adopting");
            let guard = self.renames.write();
            let renamed = disk::rename_no_replace(&temporary, path);
            drop(guard);
            match renamed {
                Ok(()) => sync_rename(&temporary, path),
                // There is an entry already, or the base of this top-up has been evicted.
                Err(error)
                    if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) =>
                {
                    Ok(())
                }
                Err(error) => Err(disk::io_error("cannot rename into place", path, &error)),
            }
        };
        insert().and(disk::remove_tree(&temporary))
    }

    fn remove_unused(&self, cutoff: Option<SystemTime>) -> Result<u32, RpcError> {
        let bases = subdirectories(&self.layout.bases())?;
        bases.iter().map(|base| self.remove_unused_of(base, cutoff)).sum()
    }

    fn remove_unused_of(&self, base: &Path, cutoff: Option<SystemTime>) -> Result<u32, RpcError> {
        // A base without a pack is damaged, but a top-up may need none.
        let is_unused = |path: &Path, is_base: bool| {
            let pack = entry::pack_metadata(path);
            pack.map(|pack| pack.map_or(is_base, |pack| entry::is_unused(&pack, cutoff)))
        };
        let remove = |path: &Path, is_base: bool| -> Result<u32, RpcError> {
            // Most entries are in use, which the first check finds without the lock.
            let is_removed = is_unused(path, is_base)?
                && self.remove_if(path, |path| is_unused(path, is_base))?;
            Ok(u32::from(is_removed))
        };
        let mut removed = remove(base, true)?;
        for top_up in subdirectories(&base.join(TOP_UPS))? {
            removed += remove(&top_up, false)?;
        }
        Ok(removed)
    }

    /// Durably removes an entry if it exists and `condition` holds. Returns whether it did.
    fn remove_if(
        &self,
        path: &Path,
        condition: impl FnOnce(&Path) -> Result<bool, RpcError>,
    ) -> Result<bool, RpcError> {
        let temporary = self.temporary();
        let guard = self.renames.write();
        if inode(path)?.is_none() || !condition(path)? {
            return Ok(false);
        }
        fs::rename(path, &temporary)
            .map_err(|error| disk::io_error("cannot remove", path, &error))?;
        drop(guard);
        sync_rename(path, &temporary)?;
        disk::remove_tree(&temporary)?;
        Ok(true)
    }

    fn temporary(&self) -> PathBuf {
        let number = self.temporaries.fetch_add(1, Ordering::Relaxed);
        self.layout.staging().join(format!("base-{number}"))
    }
}

/// Syncs both directories of a rename. That of a top-up is gone if its base has been evicted.
fn sync_rename(from: &Path, to: &Path) -> Result<(), RpcError> {
    for directory in disk::parents(from, to) {
        match durable::sync_directory(&directory) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(disk::io_error("cannot sync", &directory, &error));
            }
            _ => {}
        }
    }
    Ok(())
}

fn inode(path: &Path) -> Result<Option<u64>, RpcError> {
    match fs::symlink_metadata(path) {
        Ok(metadata) => Ok(Some(metadata.ino())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(disk::io_error("cannot inspect", path, &error)),
    }
}

fn subdirectories(directory: &Path) -> Result<Vec<PathBuf>, RpcError> {
    let paths = disk::list_names_if_exists(directory)?.into_iter().map(|name| directory.join(name));
    Ok(paths.filter(|path| !path.is_file()).collect())
}
