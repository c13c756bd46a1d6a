//! Looks objects up in a pack index of version 2.
//!
//! gitoxide reads the offset of every object when it opens an index, which in a large repository
//! takes longer than a whole push. A lookup here reads one or two windows of the table of IDs.

use std::borrow::Cow;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use gix_hash::{ObjectId, oid};

use crate::budget::Budget;
use crate::{Declined, HashKind, require};

pub(crate) const SIGNATURE: &[u8] = b"\xfftOc\0\0\0\x02";
/// Where the table of IDs starts, after the signature and the fan-out table.
const IDS_START: usize = SIGNATURE.len() + 256 * 4;
/// Marks an offset as a position in the table of 64-bit offsets.
const LARGE_OFFSET: usize = 1 << 31;
/// The largest file that is read whole.
pub(crate) const SMALL_FILE_BYTES: u64 = 64 << 10;
/// IDs that are read at once.
const WINDOW: usize = 128;
/// What a read from a file is charged. It takes about as long as inflating so many bytes.
const READ_COST: u64 = 256;

pub(crate) struct Index<'a> {
    /// The whole index, or only what precedes the IDs if `file` is set.
    start: Cow<'a, [u8]>,
    file: Option<File>,
    length: usize,
    id_len: usize,
}

impl<'a> Index<'a> {
    pub(crate) fn from_bytes(bytes: &'a [u8], hash: HashKind) -> Result<Self, Declined> {
        Self::in_memory(bytes.into(), hash)
    }

    pub(crate) fn in_memory(bytes: Cow<'a, [u8]>, hash: HashKind) -> Result<Self, Declined> {
        Self { length: bytes.len(), start: bytes, file: None, id_len: hash.id_len() }.validated()
    }

    pub(crate) fn open(path: &Path, hash: HashKind) -> Result<Self, Declined> {
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        let is_large = length > SMALL_FILE_BYTES;
        let length = usize::try_from(length).map_err(Declined::unreadable)?;
        let mut start = vec![0; if is_large { IDS_START } else { length }];
        file.read_exact_at(&mut start, 0)?;
        Self { start: start.into(), file: is_large.then_some(file), length, id_len: hash.id_len() }
            .validated()
    }

    fn validated(self) -> Result<Self, Declined> {
        let has_header = self.length >= IDS_START && self.start.starts_with(SIGNATURE);
        require(has_header, "an index that is not of version 2")?;
        require((0..=256).map(|byte| self.ids_below(byte)).is_sorted(), "a damaged index")?;
        let shortest = self.large_offsets_start() + 2 * self.id_len;
        let longest = shortest + 8 * self.objects().saturating_sub(1);
        require((shortest..=longest).contains(&self.length), "an index of the wrong size")?;
        Ok(self)
    }

    /// Returns all of its bytes, if they are in memory.
    pub(crate) fn whole(&self) -> Option<&[u8]> {
        self.file.is_none().then_some(&self.start)
    }

    pub(crate) const fn file_len(&self) -> usize {
        self.length
    }

    pub(crate) fn objects(&self) -> usize {
        self.ids_below(256)
    }

    /// Whether the index was written for this pack. The pack's checksum is not recomputed.
    pub(crate) fn describes(&self, pack: &[u8], budget: &mut Budget) -> Result<bool, Declined> {
        let checksum = self.read(self.length - 2 * self.id_len, self.id_len, budget)?;
        Ok(pack.ends_with(&checksum) && pack.get(8..12).map(big_endian) == Some(self.objects()))
    }

    /// Returns the offset of an object in the pack.
    pub(crate) fn find(&self, id: &oid, budget: &mut Budget) -> Result<Option<usize>, Declined> {
        let id = id.as_bytes();
        let first_byte = usize::from(id[0]);
        let mut positions = self.ids_below(first_byte)..self.ids_below(first_byte + 1);
        // IDs are uniformly distributed, so their next bytes predict their position.
        let key = |id: &[u8]| big_endian(&id[1..4]);
        let mut keys = 0..1 << 24;
        while !positions.is_empty() {
            let skipped = positions.len() * key(id).saturating_sub(keys.start) / keys.len().max(1);
            let count = positions.len().min(WINDOW);
            let start =
                positions.start + skipped.saturating_sub(count / 2).min(positions.len() - count);
            let window = self.read(IDS_START + start * self.id_len, count * self.id_len, budget)?;
            let first = &window[..self.id_len];
            let last = &window[window.len() - self.id_len..];
            if id < first {
                positions.end = start;
                keys.end = key(first);
            } else if id > last {
                positions.start = start + count;
                keys.start = key(last);
            } else {
                let found = window.chunks_exact(self.id_len).position(|other| other == id);
                return found.map(|within| self.offset_at(start + within, budget)).transpose();
            }
        }
        Ok(None)
    }

    /// Returns every object with its offset, in the order of the pack.
    pub(crate) fn entries(&self, budget: &mut Budget) -> Result<Vec<(usize, ObjectId)>, Declined> {
        let ids = self.read(IDS_START, self.objects() * self.id_len, budget)?;
        let mut entries = Vec::with_capacity(self.objects());
        for (position, id) in ids.chunks_exact(self.id_len).enumerate() {
            entries.push((self.offset_at(position, budget)?, ObjectId::from_bytes_or_panic(id)));
        }
        entries.sort_unstable();
        Ok(entries)
    }

    /// The number of IDs whose first byte is less than `byte`.
    fn ids_below(&self, byte: usize) -> usize {
        let Some(previous) = byte.checked_sub(1) else { return 0 };
        big_endian(&self.start[SIGNATURE.len() + 4 * previous..][..4])
    }

    /// Each object has an ID, a CRC and an offset, in three tables.
    fn large_offsets_start(&self) -> usize {
        IDS_START + self.objects() * (self.id_len + 8)
    }

    fn offset_at(&self, position: usize, budget: &mut Budget) -> Result<usize, Declined> {
        let large_offsets = self.large_offsets_start();
        let offset =
            big_endian(&self.read(large_offsets - 4 * (self.objects() - position), 4, budget)?);
        let Some(large) = offset.checked_sub(LARGE_OFFSET) else { return Ok(offset) };
        Ok(big_endian(&self.read(large_offsets + 8 * large, 8, budget)?))
    }

    fn read(
        &self,
        at: usize,
        length: usize,
        budget: &mut Budget,
    ) -> Result<Cow<'_, [u8]>, Declined> {
        let Some(file) = &self.file else {
            let bytes = self.start.get(at..at + length);
            return bytes.map(Cow::from).ok_or(Declined::Unusual("a damaged index"));
        };
        budget.charge(READ_COST)?;
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, at as u64)?;
        Ok(bytes.into())
    }
}

pub(crate) fn big_endian(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte))
}
