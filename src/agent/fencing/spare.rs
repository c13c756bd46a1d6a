//! Reserved space for writing epochs on a full disk. Every operation persists its epoch first,
//! including operations that free space.
//!
//! If a normal write fails, the data overwrites a spare file in place, which is then exchanged with
//! the target. This uses no new blocks and never releases space that another process could take.

use super::super::durable::{self, Durability};
use super::lock;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// One disk block, which is larger than any epoch file.
const SPARE_SIZE: usize = 4096;

/// A preallocated file used when the disk is full.
#[derive(Debug)]
pub(super) struct SpareFile {
    path: PathBuf,
    /// Held while the file is created or used.
    in_use: Mutex<()>,
}

impl SpareFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, in_use: Mutex::default() }
    }

    /// Like [`durable::write`], but also works on a full disk.
    pub(super) fn write(&self, path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
        match durable::write(path, bytes, durability) {
            Ok(()) => {
                self.ensure_exists();
                Ok(())
            }
            Err(error) if is_disk_full(&error) => self.write_via_spare(path, bytes).map_err(|_| error),
            Err(error) => Err(error),
        }
    }

    /// Creates the spare file if it is missing. Errors are ignored because it is only needed on a
    /// full disk.
    fn ensure_exists(&self) {
        let _alone = lock(&self.in_use);
        if std::fs::symlink_metadata(&self.path).is_err() {
            // Write real data, because a sparse file would not allocate the block.
            let _ = durable::write(&self.path, &[b' '; SPARE_SIZE], Durability::Durable);
        }
    }

    fn write_via_spare(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let _alone = lock(&self.in_use);
        let mut spare = File::options().write(true).open(&self.path)?;
        spare.write_all(bytes)?;
        // Truncate after writing so that the block stays allocated.
        spare.set_len(bytes.len() as u64)?;
        spare.sync_all()?;
        match renameat_with(CWD, self.path.as_path(), CWD, path, RenameFlags::EXCHANGE) {
            Ok(()) => {}
            // The target does not exist or the file system cannot exchange files. The next
            // successful write recreates the spare.
            Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS) => std::fs::rename(&self.path, path)?,
            Err(errno) => return Err(errno.into()),
        }
        for directory in [path.parent(), self.path.parent()].into_iter().flatten() {
            durable::sync_directory(directory)?;
        }
        Ok(())
    }
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
