//! Computes a cheap fingerprint of a repository on disk and lists its lock files.
//!
//! Only names, sizes, inodes and timestamps are used, never file contents. Objects are covered only
//! through packs and their indexes.

use rustix::io::Errno;
use std::fs::{DirEntry, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use trued_git::io_error::is_transient;

/// Maximum depth traversed under `refs/`. No valid ref name is this deep.
const MAX_DEPTH: usize = 256;
/// Maximum number of lock files reported per repository. The rest are left for the next scan.
const MAX_LOCKS: usize = 1_000;

/// Files that neither a push nor a repack changes.
const CONFIG_FILES: [&str; 4] = ["config", "shallow", "commondir", "objects/info/alternates"];
/// Length of the digest's prefix that covers only [`CONFIG_FILES`].
const CONFIG_DIGEST_LEN: usize = 6;

/// Hash of a repository's file metadata.
pub(crate) type MetadataDigest = [u8; 16];

/// Whether two digests agree on the files that neither a push nor a repack changes.
pub(crate) fn same_config(a: MetadataDigest, b: MetadataDigest) -> bool {
    a[..CONFIG_DIGEST_LEN] == b[..CONFIG_DIGEST_LEN]
}

/// The result of inspecting a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DiskSnapshot {
    pub(crate) digest: MetadataDigest,
    /// Bytes of packs and their indexes.
    pub(crate) pack_bytes: i64,
    /// Lock files that are held by git or were left behind.
    pub(crate) locks: Vec<PathBuf>,
}

impl DiskSnapshot {
    /// Placeholder for a repository that exists but is unreadable. Differs from every real
    /// snapshot.
    pub(crate) fn unreadable() -> Self {
        Self { digest: [0; 16], pack_bytes: 0, locks: Vec::new() }
    }
}

/// Inspects a repository. Returns `None` if it does not exist.
pub(crate) fn inspect(repository: &Path) -> io::Result<Option<DiskSnapshot>> {
    match std::fs::symlink_metadata(repository) {
        Ok(metadata) if metadata.is_dir() => {}
        Ok(_) => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    }
    let mut inspector =
        Inspector { hasher: blake3::Hasher::new(), pack_bytes: 0, locks: Vec::new() };
    for name in CONFIG_FILES {
        inspector.hash_file(repository, name)?;
    }
    let config = inspector.hasher.finalize();
    inspector.hash_file(repository, "HEAD")?;
    inspector.hash_file(repository, "packed-refs")?;
    inspector.collect_locks(repository)?;
    inspector.collect_locks(&repository.join("objects/info"))?;
    inspector.collect_locks(&repository.join("objects/info/commit-graphs"))?;
    inspector.hash_packs(&repository.join("objects/pack"))?;
    inspector.hash_tree(&repository.join("reftable"), 1)?;
    inspector.hash_tree(&repository.join("refs"), MAX_DEPTH)?;
    let mut digest = [0; 16];
    digest.copy_from_slice(&inspector.hasher.finalize().as_bytes()[..16]);
    digest[..CONFIG_DIGEST_LEN].copy_from_slice(&config.as_bytes()[..CONFIG_DIGEST_LEN]);
    Ok(Some(DiskSnapshot { digest, pack_bytes: inspector.pack_bytes, locks: inspector.locks }))
}

/// Whether an OS error concerns the file itself rather than a temporary resource shortage.
pub(crate) fn is_permanent(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some() && !is_transient(error)
}

/// Maps a missing or unreadable file to `None`. Only transient errors, which say nothing about the
/// file, are returned as errors.
pub(crate) fn contents_if_readable(read: io::Result<Vec<u8>>) -> io::Result<Option<Vec<u8>>> {
    match read {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if is_transient(&error) => Err(error),
        Err(_) => Ok(None),
    }
}

/// Returns the total size of a repository in bytes, ignoring files that are deleted meanwhile.
pub(crate) fn disk_usage(repository: &Path) -> io::Result<i64> {
    let mut bytes = 0_i64;
    let mut pending = vec![repository.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in sorted_entries(&directory)? {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                Ok(metadata) => bytes = bytes.saturating_add(file_size(&metadata)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(bytes)
}

/// Accumulates a [`DiskSnapshot`] while walking a repository.
struct Inspector {
    hasher: blake3::Hasher,
    pack_bytes: i64,
    locks: Vec<PathBuf>,
}

impl Inspector {
    fn hash_file(&mut self, repository: &Path, name: &str) -> io::Result<()> {
        match std::fs::symlink_metadata(repository.join(name)) {
            Ok(metadata) => self.hash_metadata(name.as_bytes(), &metadata),
            Err(error) if is_absent(&error) => self.hash_name(name.as_bytes()),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Recursively hashes the names, sizes, inodes and timestamps in a ref directory.
    fn hash_tree(&mut self, directory: &Path, max_depth: usize) -> io::Result<()> {
        match std::fs::symlink_metadata(directory) {
            Ok(metadata) => self.hash_metadata(b"/", &metadata),
            Err(error) if is_absent(&error) => {
                self.hash_name(b"/");
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        for entry in sorted_entries(directory)? {
            let metadata = match entry.metadata() {
                Ok(metadata) => metadata,
                Err(error) if is_absent(&error) => continue,
                Err(error) => return Err(error),
            };
            self.hash_metadata(entry.file_name().as_bytes(), &metadata);
            if metadata.is_dir() && max_depth > 1 {
                self.hash_tree(&entry.path(), max_depth - 1)?;
            } else {
                self.collect_if_lock(&entry, &metadata);
            }
        }
        self.hash_name(b"\0");
        Ok(())
    }

    fn hash_packs(&mut self, directory: &Path) -> io::Result<()> {
        for entry in sorted_entries(directory)? {
            let name = entry.file_name();
            let metadata = match entry.metadata() {
                Ok(metadata) => metadata,
                Err(error) if is_absent(&error) => continue,
                Err(error) => return Err(error),
            };
            if [&b".pack"[..], b".idx"].iter().any(|suffix| name.as_bytes().ends_with(suffix)) {
                self.hash_name(name.as_bytes());
                self.hasher.update(&metadata.len().to_le_bytes());
                self.pack_bytes = self.pack_bytes.saturating_add(file_size(&metadata));
            }
            self.collect_if_lock(&entry, &metadata);
        }
        Ok(())
    }

    fn collect_locks(&mut self, directory: &Path) -> io::Result<()> {
        for entry in sorted_entries(directory)? {
            if let Ok(metadata) = entry.metadata() {
                self.collect_if_lock(&entry, &metadata);
            }
        }
        Ok(())
    }

    fn collect_if_lock(&mut self, entry: &DirEntry, metadata: &Metadata) {
        let is_lock = metadata.is_file() && entry.file_name().as_bytes().ends_with(b".lock");
        if is_lock && self.locks.len() < MAX_LOCKS {
            self.locks.push(entry.path());
        }
    }

    fn hash_name(&mut self, name: &[u8]) {
        self.hasher.update(&name.len().to_le_bytes()).update(name);
    }

    fn hash_metadata(&mut self, name: &[u8], metadata: &Metadata) {
        self.hash_name(name);
        // Directory sizes vary between file systems for the same contents. The timestamps are
        // sufficient.
        let size = if metadata.is_dir() { 0 } else { metadata.len() };
        self.hasher.update(&size.to_le_bytes()).update(&metadata.ino().to_le_bytes());
        for part in
            [metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec()]
        {
            self.hasher.update(&part.to_le_bytes());
        }
        self.hasher.update(&metadata.mode().to_le_bytes());
    }
}

/// Lists a directory sorted by name. Returns an empty list if it does not exist.
fn sorted_entries(directory: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries.collect::<io::Result<Vec<_>>>()?,
        Err(error) if is_absent(&error) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    entries.sort_by_key(DirEntry::file_name);
    Ok(entries)
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

fn file_size(metadata: &Metadata) -> i64 {
    i64::try_from(metadata.len()).unwrap_or(i64::MAX)
}
