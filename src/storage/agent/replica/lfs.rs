//! This fileserver's copies of LFS objects. Every function blocks.
//!
//! The copies are beside the replica instead of inside it, so a resync, salvage or quarantine
//! leaves them where they are. They are deleted with the repository's last replica on this disk.
//!
//! A copy appears by a rename, after it was verified and synced, and is never modified. Forks can
//! therefore share it through a hard link.

mod blocks;
mod staged;
mod state;
#[cfg(test)]
mod tests;
pub(crate) mod watcher;

pub(crate) use blocks::BlockReader;
pub(crate) use staged::{StagedCopy, VerifiedCopy};

use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use trued_git::io_error::is_transient;
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_model::lfs::LfsOid;
use trued_model::wire::lfs::{CopyState, LfsCopy, LfsSelection, UploadReceipt};
use trued_model::wire::{RpcError, RpcErrorCode};

use super::inventory::Inventory;
use crate::disk::layout::RootLayout;
use crate::disk::{self, is_absent};
use blocks::{BLOCK_SIZE, ContentHasher};

const SUMS_EXTENSION: &str = "crc";
const MARKER_EXTENSION: &str = "purged";
/// Repositories share this many locks.
const LOCKS: usize = 64;

#[derive(Debug)]
pub(crate) struct LfsCopies {
    layout: RootLayout,
    inventory: Arc<Inventory>,
    /// Each orders the changes to some repositories' directories.
    locks: [Mutex<()>; LOCKS],
}

impl LfsCopies {
    pub(super) fn new(layout: RootLayout, inventory: Arc<Inventory>) -> Self {
        Self { layout, inventory, locks: [const { Mutex::new(()) }; LOCKS] }
    }

    pub(crate) fn list(
        &self,
        id: RepositoryId,
        selection: &LfsSelection,
    ) -> Result<Vec<LfsCopy>, RpcError> {
        let mut copies = Vec::new();
        let mut add = |path: &Path, metadata: &Metadata| copies.extend(describe(path, metadata));
        let directory = self.layout.lfs_objects(id);
        let listed = match selection {
            LfsSelection::All => visit_files(&directory, &mut add),
            LfsSelection::Only(oids) => oids.iter().try_for_each(|oid| {
                let path = self.path(id, *oid);
                visit_file(&path, &mut add)?;
                visit_file(&path.with_extension(MARKER_EXTENSION), &mut add)
            }),
        };
        listed.map_err(|error| disk::io_error("cannot list", &directory, &error))?;
        Ok(copies)
    }

    /// Moves a synced copy into place. The caller must then sync [`RootLayout::lfs_objects`].
    /// Returns a receipt if the object had no copy here.
    pub(crate) fn install(
        &self,
        id: RepositoryId,
        copy: VerifiedCopy,
    ) -> Result<Option<UploadReceipt>, RpcError> {
        let object = copy.object;
        let path = self.path(id, object.oid);
        let _lock = self.lock(id);
        self.create_directory(id)?;
        let is_new = !path.exists();
        let installed = copy.persist(&path).and_then(|()| fs::metadata(&path));
        let metadata = installed.map_err(|error| disk::io_error("cannot write", &path, &error))?;
        if is_new {
            self.inventory.resize_lfs(id, |size| size + object.size);
        }
        Ok(is_new.then(|| receipt(object.oid, &metadata)))
    }

    /// Deletes the copy that an upload created, unless it has been replaced or linked since.
    pub(crate) fn discard(&self, id: RepositoryId, upload: UploadReceipt) -> Result<(), RpcError> {
        let _lock = self.lock(id);
        let current = fs::metadata(self.path(id, upload.oid));
        if current.is_ok_and(|metadata| receipt(upload.oid, &metadata) == upload) {
            self.delete(id, &[upload.oid])?;
        }
        Ok(())
    }

    /// Durably links those of the source's copies that are intact, and returns them.
    pub(crate) fn link(
        &self,
        source: RepositoryId,
        fork: RepositoryId,
        oids: Vec<LfsOid>,
    ) -> Result<Vec<LfsOid>, RpcError> {
        let mut copies = self.list(source, &LfsSelection::Only(oids))?;
        copies.retain(|copy| copy.state == CopyState::Intact);
        let _lock = self.lock(fork);
        self.create_directory(fork)?;
        // A file has a limited number of links. The caller uploads what is not linked.
        copies.retain(|copy| {
            let from = self.path(source, copy.oid);
            let to = self.path(fork, copy.oid);
            let link_sums = || fs::hard_link(sums_path(&from), sums_path(&to));
            (!blocks::has_sums(copy.size) || link_sums().is_ok())
                && fs::hard_link(&from, &to).is_ok()
        });
        disk::sync(&self.layout.lfs_objects(fork))?;
        Ok(copies.into_iter().map(|copy| copy.oid).collect())
    }

    /// Compares a copy with its ID, and stores the result with it. Returns `None` if there is no
    /// copy. `on_read` gets the length of each block, and can end the check.
    pub(crate) fn check(
        &self,
        id: RepositoryId,
        oid: LfsOid,
        on_read: &mut dyn FnMut(usize) -> Result<(), RpcError>,
    ) -> Result<Option<LfsCopy>, RpcError> {
        let path = self.path(id, oid);
        let failed = |error: io::Error| disk::io_error("cannot check", &path, &error);
        let file = match File::open(&path) {
            Err(error) if is_absent(&error) => return Ok(None),
            Err(error) if !is_transient(&error) => {
                // If this fails too, the next listing omits the file.
                let _ = state::store_at(&path, CopyState::Corrupt);
                return Ok(Some(LfsCopy { oid, size: ByteSize::ZERO, state: CopyState::Corrupt }));
            }
            opened => opened.map_err(failed)?,
        };
        let mut hasher = ContentHasher::default();
        let mut block = Vec::new();
        loop {
            block.clear();
            match (&file).take(BLOCK_SIZE).read_to_end(&mut block) {
                Err(error) if is_transient(&error) => return Err(failed(error)),
                // What the disk cannot read leaves the hash wrong.
                Ok(0) | Err(_) => break,
                Ok(length) => on_read(length)?,
            }
            hasher.update(&block);
        }

        let (digest, sums) = hasher.finish();
        let state = if digest.sha256 == oid { CopyState::Intact } else { CopyState::Corrupt };
        let sums_path = sums_path(&path);
        if state == CopyState::Intact
            && blocks::has_sums(digest.size)
            && !fs::read(&sums_path).is_ok_and(|stored| stored == sums)
        {
            disk::write_atomic(&sums_path, &sums)?;
        }
        state::store(&file, state).map_err(failed)?;
        Ok(Some(LfsCopy { oid, size: digest.size, state }))
    }

    /// Durably replaces copies with purge markers.
    pub(crate) fn purge(&self, id: RepositoryId, oids: &[LfsOid]) -> Result<(), RpcError> {
        let _lock = self.lock(id);
        // The deletion comes first, because it needs no free space.
        self.delete(id, oids)?;
        if !self.has_replica(id) {
            return Ok(());
        }
        self.create_directory(id)?;
        for oid in oids {
            let marker = self.path(id, *oid).with_extension(MARKER_EXTENSION);
            File::create(&marker)
                .map_err(|error| disk::io_error("cannot write", &marker, &error))?;
        }
        disk::sync(&self.layout.lfs_objects(id))
    }

    /// Deletes all of a repository's copies, unless it has a replica here. Returns the bytes freed.
    pub(crate) fn delete_all(&self, id: RepositoryId) -> Result<ByteSize, RpcError> {
        let directory = self.layout.lfs_objects(id);
        // No copy is installed without a replica, so the long deletion needs no lock.
        let has_replica = {
            let _lock = self.lock(id);
            self.has_replica(id)
        };
        if has_replica || !directory.exists() {
            return Ok(ByteSize::ZERO);
        }
        let bytes = disk::unshared_usage(&directory);
        disk::remove_tree(&directory)?;
        self.inventory.resize_lfs(id, |_| ByteSize::ZERO);
        directory.parent().map_or(Ok(()), disk::sync)?;
        Ok(bytes)
    }

    pub(crate) fn has_purge_marker(&self, id: RepositoryId, oid: LfsOid) -> bool {
        self.path(id, oid).with_extension(MARKER_EXTENSION).exists()
    }

    /// Fails unless the repository has a replica here, without which nothing would ever delete
    /// the objects.
    pub(crate) fn require_replica(&self, id: RepositoryId) -> Result<(), RpcError> {
        if self.has_replica(id) {
            return Ok(());
        }
        Err(RpcError::new(RpcErrorCode::NotFound, format!("no replica of repository {id}")))
    }

    fn has_replica(&self, id: RepositoryId) -> bool {
        !fs::symlink_metadata(self.layout.repository(id)).is_err_and(|error| is_absent(&error))
    }

    fn delete(&self, id: RepositoryId, oids: &[LfsOid]) -> Result<(), RpcError> {
        let mut paths = Vec::new();
        for oid in oids {
            let path = self.path(id, *oid);
            let share = fs::metadata(&path).map(|metadata| share_of(&metadata)).unwrap_or_default();
            self.inventory.resize_lfs(id, |size| size.saturating_sub(share));
            paths.extend([sums_path(&path), path]);
        }
        disk::remove_files(&paths)
    }

    /// The caller holds the lock, so no other caller finds the directory before it is durable.
    fn create_directory(&self, id: RepositoryId) -> Result<(), RpcError> {
        self.require_replica(id)?;
        let directory = self.layout.lfs_objects(id);
        if directory.is_dir() {
            return Ok(());
        }
        disk::create_directories_unsynced(&directory)?;
        // Another repository may have created a parent, and not have synced it yet.
        let parents = directory.ancestors().skip(1);
        parents.take_while(|parent| parent.starts_with(self.layout.root())).try_for_each(disk::sync)
    }

    fn lock(&self, id: RepositoryId) -> MutexGuard<'_, ()> {
        let [.., low] = id.0.to_be_bytes();
        self.locks[usize::from(low) % LOCKS].lock()
    }

    fn path(&self, id: RepositoryId, oid: LfsOid) -> PathBuf {
        self.layout.lfs_objects(id).join(oid.to_string())
    }
}

fn sums_path(copy: &Path) -> PathBuf {
    copy.with_extension(SUMS_EXTENSION)
}

fn receipt(oid: LfsOid, metadata: &Metadata) -> UploadReceipt {
    UploadReceipt { oid, inode: metadata.ino(), changed: [metadata.ctime(), metadata.ctime_nsec()] }
}

/// Returns a file's size divided among its links, so that all of them add up to one file.
fn share_of(metadata: &Metadata) -> ByteSize {
    ByteSize::new(metadata.len() / metadata.nlink().max(1))
}

/// Returns `None` for a file that is neither a copy nor a marker.
fn describe(path: &Path, metadata: &Metadata) -> Option<LfsCopy> {
    let oid = path.file_stem()?.to_str()?.parse().ok()?;
    let state = match path.extension() {
        None => state::of(metadata),
        Some(extension) if extension == MARKER_EXTENSION => CopyState::Purged,
        Some(_) => return None,
    };
    Some(LfsCopy { oid, size: ByteSize::new(metadata.len()), state })
}

/// Visits the files of a directory, which may be missing.
fn visit_files(directory: &Path, visit: &mut dyn FnMut(&Path, &Metadata)) -> io::Result<()> {
    match fs::read_dir(directory) {
        Err(error) if is_absent(&error) => Ok(()),
        entries => entries?.try_for_each(|entry| visit_file(&entry?.path(), visit)),
    }
}

fn visit_file(path: &Path, visit: &mut dyn FnMut(&Path, &Metadata)) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_file() => visit(path, &metadata),
        // These say nothing about the file. One whose inode is damaged is as good as missing.
        Err(error) if is_transient(&error) || error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(error);
        }
        _ => {}
    }
    Ok(())
}
