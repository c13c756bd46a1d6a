//! Files that hold blocks and inodes back, so that data can still be deleted from a disk that
//! something else has filled completely.
//!
//! They are released a few at a time and only on demand, because whatever filled the disk may take
//! the released space too.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::FallocateFlags;

use super::{DiskUsage, SpaceTracker};
use crate::durable;
use crate::layout::RootLayout;
use trued_model::fleet::DiskState;

const FILE_COUNT: usize = 64;
/// Bounds of a file's size. All files together take 0.4% of the disk, and 1 to 16 MiB.
const MIN_FILE_SIZE: i64 = 16 << 10;
const MAX_FILE_SIZE: i64 = 256 << 10;
/// Bytes and inodes for the directories, locks and journal entries of one operation.
const WORKING_BYTES: i64 = 128 << 10;
const WORKING_INODES: u64 = 16;

impl SpaceTracker {
    /// Allocates the files that are missing or truncated, unless the disk is full. Blocks.
    pub(crate) fn restore_ballast(&self) -> io::Result<()> {
        let disk = DiskUsage::at(&self.root)?;
        if disk.totals(None, 0, 0, 0).state == DiskState::Full {
            return Ok(());
        }
        let layout = RootLayout::new(&self.root);
        // Not recursive: a root directory that has disappeared must stay missing.
        match durable::private_directory().create(layout.ballast()) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let size = (disk.total / 16_384).clamp(MIN_FILE_SIZE, MAX_FILE_SIZE).unsigned_abs();
        for path in files(&layout) {
            if !fs::metadata(&path).is_ok_and(|file| file.len() >= size) {
                rustix::fs::fallocate(File::create(path)?, FallocateFlags::empty(), 0, size)?;
            }
        }
        Ok(())
    }
}

/// Releases what git needs to lock this many refs and to rewrite `packed_refs`. Blocks.
pub(crate) fn make_room_for_deletion(layout: &RootLayout, refs: usize, packed_refs: &Path) {
    let rewritten = fs::metadata(packed_refs).map_or(0, |file| file.len());
    // The push record has one entry per ref.
    let bytes = i64::try_from(rewritten + 256 * refs as u64).unwrap_or(0);
    release(layout, WORKING_BYTES + bytes, WORKING_INODES + refs as u64, FILE_COUNT);
}

/// Releases what is needed to record an epoch or a quarantined replica. Such records keep their
/// space, so half of the files are left for ref deletions. Blocks.
pub(crate) fn make_room_for_record(layout: &RootLayout) {
    release(layout, WORKING_BYTES, WORKING_INODES, FILE_COUNT / 2);
}

/// Deletes up to the first `max_files` files, until this many bytes and inodes are available.
fn release(layout: &RootLayout, bytes: i64, inodes: u64, max_files: usize) {
    let is_short = |disk: DiskUsage| {
        disk.available < bytes || disk.inodes.is_some_and(|usage| usage.available < inodes)
    };
    for path in files(layout).take(max_files) {
        if !DiskUsage::at(layout.root()).is_ok_and(is_short) {
            return;
        }
        // The file may have been released already.
        let _ = fs::remove_file(path);
    }
}

fn files(layout: &RootLayout) -> impl Iterator<Item = PathBuf> {
    let directory = layout.ballast();
    (0..FILE_COUNT).map(move |number| directory.join(number.to_string()))
}
