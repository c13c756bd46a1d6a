//! Reads parts of a file that indexes a pack, without reading a large one whole for a few lookups.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use memmap2::{Mmap, MmapOptions};

use crate::Declined;
use crate::budget::Budget;

/// The largest file that is read whole at once.
pub(crate) const SMALL_FILE_BYTES: u64 = 64 << 10;
/// The largest file that is ever mapped: an index of about two million objects.
pub(crate) const MAX_LOADED_BYTES: usize = 64 << 20;
/// What a read from a file is charged. It takes about as long as inflating so many bytes.
const READ_COST: u64 = 256;
/// A read from a file takes about as long as loading so many bytes of it.
const LOADED_PER_READ: usize = 2048;

pub(crate) enum Table<'a> {
    InMemory(Cow<'a, [u8]>),
    Large(LargeFile),
}

/// A file that is mapped into memory once the reads from it have cost as much as that does.
pub(crate) struct LargeFile {
    file: File,
    len: usize,
    reads: Cell<usize>,
    loaded: OnceCell<Mmap>,
}

impl Table<'_> {
    pub(crate) fn open(path: &Path) -> Result<Self, Declined> {
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        let len = usize::try_from(length).map_err(Declined::unreadable)?;
        if length <= SMALL_FILE_BYTES {
            return Ok(Self::InMemory(read_at(&file, 0, len)?.into()));
        }
        Ok(Self::Large(LargeFile { file, len, reads: Cell::new(0), loaded: OnceCell::new() }))
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::InMemory(bytes) => bytes.len(),
            Self::Large(large) => large.len,
        }
    }

    /// Makes the next read load the file, if `count` more reads would come to that.
    pub(crate) fn expect_reads(&self, count: usize) {
        if let Self::Large(large) = self
            && (large.reads.get() + count) * LOADED_PER_READ > large.len
        {
            large.reads.set(large.reads.get() + count);
        }
    }

    /// Returns all of its bytes.
    #[inline]
    pub(crate) fn load(&self) -> Result<&[u8], Declined> {
        match self {
            Self::InMemory(bytes) => Ok(bytes),
            Self::Large(large) => {
                large.loaded.get().map_or_else(|| large.load(), |bytes| Ok(bytes))
            }
        }
    }

    #[inline]
    pub(crate) fn read(
        &self,
        at: usize,
        len: usize,
        budget: &mut Budget,
    ) -> Result<Cow<'_, [u8]>, Declined> {
        if let Self::Large(large) = self
            && !large.is_worth_loading()
        {
            budget.charge(READ_COST)?;
            large.reads.set(large.reads.get() + 1);
            return Ok(read_at(&large.file, at, len)?.into());
        }
        self.load()?.get(at..at + len).map(Cow::from).ok_or(Declined::Unusual("a damaged index"))
    }

    /// Reads a big-endian number of four bytes.
    #[inline]
    pub(crate) fn number(&self, at: usize, budget: &mut Budget) -> Result<usize, Declined> {
        let bytes = (*self.read(at, 4, budget)?).try_into().map_err(Declined::unreadable)?;
        Ok(u32::from_be_bytes(bytes) as usize)
    }
}

impl LargeFile {
    #[inline]
    fn is_worth_loading(&self) -> bool {
        self.loaded.get().is_some()
            || (self.len <= MAX_LOADED_BYTES && self.reads.get() * LOADED_PER_READ > self.len)
    }

    #[cold]
    fn load(&self) -> Result<&[u8], Declined> {
        if self.len > MAX_LOADED_BYTES {
            return Err(Declined::Limit("the size of an index"));
        }
        // SAFETY: git and trued replace these files, and never write to one. Only a process that
        // may die of SIGBUS opens one, as for the packs of an `ObjectStore`.
        #[expect(unsafe_code, reason = "copying an index costs more than a listing's lookups")]
        let bytes = unsafe { MmapOptions::new().len(self.len).map(&self.file) }?;
        Ok(self.loaded.get_or_init(|| bytes))
    }
}

fn read_at(file: &File, at: usize, len: usize) -> Result<Vec<u8>, Declined> {
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, at as u64)?;
    Ok(bytes)
}

#[inline]
pub(crate) fn big_endian(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte))
}
