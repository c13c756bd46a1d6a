//! Reads the entries of packs through one buffer, in reads that grow while they follow each other.

use std::fs::File;
use std::io::IoSliceMut;
use std::os::unix::fs::FileExt as _;

use rustix::io::{ReadWriteFlags, preadv2};

use crate::store::StoredEntry;

const MIN_READ_LEN: usize = 4 << 10;
pub(super) const MAX_READ_LEN: usize = 128 << 10;

#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error("a stored object is corrupt")]
    Corrupt,
    #[error("the plan of a pack is malformed")]
    Malformed,
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// From where bytes may be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// Only from the page cache, which never blocks.
    Memory,
    Disk,
}

/// The part of a pack that was read last.
pub(super) struct Window {
    files: Vec<Option<File>>,
    pack: usize,
    start: usize,
    len: usize,
    buffer: Vec<u8>,
}

impl Window {
    pub(super) const fn new(files: Vec<Option<File>>) -> Self {
        Self { files, pack: 0, start: 0, len: 0, buffer: Vec::new() }
    }

    /// Makes at least `min_len` bytes of the start of `entry` available. Returns `false` if they
    /// are not in the `medium`.
    pub(super) fn load(
        &mut self,
        entry: StoredEntry,
        min_len: usize,
        medium: Medium,
    ) -> Result<bool, StreamError> {
        let end = self.start + self.len;
        let is_ahead = entry.pack == self.pack && entry.offset >= self.start;
        if is_ahead && entry.offset + min_len <= end {
            return Ok(true);
        }
        let is_next = is_ahead && entry.offset < end + MIN_READ_LEN;
        let len = if is_next { 2 * self.len } else { 0 };
        let len = len.max(entry.len).clamp(MIN_READ_LEN, MAX_READ_LEN);
        self.buffer.resize(self.buffer.len().max(len), 0);
        let buffer = &mut self.buffer[..len];
        let file = self.files.get(entry.pack).and_then(Option::as_ref);
        let file = file.ok_or(StreamError::Malformed)?;
        self.pack = entry.pack;
        self.start = entry.offset;
        self.len = 0;
        let offset = entry.offset as u64;
        self.len = match medium {
            Medium::Memory => {
                preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT)
                    .unwrap_or(0)
            }
            Medium::Disk => file.read_at(buffer, offset)?,
        };
        // The file is shorter than its index says.
        if self.len < min_len && medium == Medium::Disk {
            return Err(StreamError::Corrupt);
        }
        Ok(self.len >= min_len)
    }

    /// Returns what [`Self::load`] has made available of `entry`.
    pub(super) fn bytes(&self, entry: StoredEntry) -> &[u8] {
        let bytes = &self.buffer[entry.offset - self.start..self.len];
        &bytes[..bytes.len().min(entry.len)]
    }
}
