//! Looks objects up in a pack index of version 2.
//!
//! gitoxide reads the offset of every object when it opens an index, which in a large repository
//! takes longer than a whole push. A lookup here reads one or two windows of the table of IDs.

use std::borrow::Cow;
use std::path::Path;

use gix_hash::{ObjectId, oid};

use crate::budget::Budget;
use crate::checksum::has_valid_checksum;
use crate::table::{Table, big_endian};
use crate::{Declined, HashKind, require};

pub(crate) const SIGNATURE: &[u8] = b"\xfftOc\0\0\0\x02";
/// Where the table of IDs starts, after the signature and the fan-out table.
const IDS_START: usize = SIGNATURE.len() + 256 * 4;
/// Marks an offset as a position in the table of 64-bit offsets.
const LARGE_OFFSET: usize = 1 << 31;
/// IDs that are read at once.
const WINDOW: usize = 128;

pub(crate) struct Index<'a> {
    table: Table<'a>,
    /// For each byte and for 256, the number of IDs whose first byte is less.
    ids_below: Vec<u32>,
    id_len: usize,
}

impl<'a> Index<'a> {
    pub(crate) fn from_bytes(bytes: &'a [u8], hash: HashKind) -> Result<Self, Declined> {
        Self::in_memory(bytes.into(), hash)
    }

    pub(crate) fn in_memory(bytes: Cow<'a, [u8]>, hash: HashKind) -> Result<Self, Declined> {
        Self::new(Table::InMemory(bytes), hash)
    }

    pub(crate) fn open(path: &Path, hash: HashKind) -> Result<Self, Declined> {
        Self::new(Table::open(path)?, hash)
    }

    fn new(table: Table<'a>, hash: HashKind) -> Result<Self, Declined> {
        const NOT_VERSION_2: &str = "an index that is not of version 2";
        require(table.len() >= IDS_START, NOT_VERSION_2)?;
        let start = table.read(0, IDS_START, &mut Budget::new(u64::MAX))?;
        let counts = start.strip_prefix(SIGNATURE).ok_or(Declined::Unusual(NOT_VERSION_2))?;
        let counts = counts.as_chunks().0.iter().map(|count| u32::from_be_bytes(*count));
        let ids_below: Vec<_> = std::iter::once(0).chain(counts).collect();
        require(ids_below.is_sorted(), "a damaged index")?;

        let index = Self { table, ids_below, id_len: hash.id_len() };
        let shortest = index.large_offsets_start() + 2 * index.id_len;
        let longest = shortest + 8 * index.objects().saturating_sub(1);
        require((shortest..=longest).contains(&index.file_len()), "an index of the wrong size")?;
        Ok(index)
    }

    /// Returns all of its bytes, if it is small.
    pub(crate) fn whole(&self) -> Option<&[u8]> {
        let Table::InMemory(bytes) = &self.table else { return None };
        Some(bytes)
    }

    pub(crate) fn verify(&self, hash: HashKind) -> Result<(), Declined> {
        require(has_valid_checksum(self.table.load()?, hash), "a damaged index")
    }

    pub(crate) fn file_len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn objects(&self) -> usize {
        self.ids_below(256)
    }

    /// Whether the index was written for this pack. The pack's checksum is not recomputed.
    pub(crate) fn describes(&self, pack: &[u8], budget: &mut Budget) -> Result<bool, Declined> {
        let checksum = self.pack_checksum(budget)?;
        Ok(pack.ends_with(&checksum) && pack.get(8..12).map(big_endian) == Some(self.objects()))
    }

    pub(crate) fn pack_checksum(&self, budget: &mut Budget) -> Result<Cow<'_, [u8]>, Declined> {
        self.table.read(self.file_len() - 2 * self.id_len, self.id_len, budget)
    }

    /// Returns the offset of an object in the pack.
    pub(crate) fn find(&self, id: &oid, budget: &mut Budget) -> Result<Option<usize>, Declined> {
        self.position(id, budget)?.map(|position| self.offset_at(position, budget)).transpose()
    }

    /// Returns the number of an object in the order of IDs.
    pub(crate) fn position(
        &self,
        id: &oid,
        budget: &mut Budget,
    ) -> Result<Option<usize>, Declined> {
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
            let window =
                self.table.read(IDS_START + start * self.id_len, count * self.id_len, budget)?;
            let first = &window[..self.id_len];
            let last = &window[window.len() - self.id_len..];
            if id < first {
                positions.end = start;
                keys.end = key(first);
            } else if id > last {
                positions.start = start + count;
                keys.start = key(last);
            } else {
                let is_same = |other: &[u8]| other[1..5] == id[1..5] && other == id;
                let found = window.chunks_exact(self.id_len).position(is_same);
                return Ok(found.map(|within| start + within));
            }
        }
        Ok(None)
    }

    /// A lookup reads some IDs, and then an offset.
    pub(crate) fn expect_lookups(&self, count: usize) {
        self.table.expect_reads(2 * count);
    }

    /// Returns every object with its offset, in the order of the pack.
    pub(crate) fn entries(&self, budget: &mut Budget) -> Result<Vec<(usize, ObjectId)>, Declined> {
        let ids = self.table.read(IDS_START, self.objects() * self.id_len, budget)?;
        let mut entries = Vec::with_capacity(self.objects());
        for (position, id) in ids.chunks_exact(self.id_len).enumerate() {
            entries.push((self.offset_at(position, budget)?, ObjectId::from_bytes_or_panic(id)));
        }
        entries.sort_unstable();
        Ok(entries)
    }

    fn ids_below(&self, byte: usize) -> usize {
        self.ids_below[byte] as usize
    }

    /// Each object has an ID, a CRC and an offset, in three tables.
    fn large_offsets_start(&self) -> usize {
        IDS_START + self.objects() * (self.id_len + 8)
    }

    pub(crate) fn id_at(&self, position: usize, budget: &mut Budget) -> Result<ObjectId, Declined> {
        let id = self.table.read(IDS_START + position * self.id_len, self.id_len, budget)?;
        Ok(ObjectId::from_bytes_or_panic(&id))
    }

    /// Returns the CRC-32 of an entry's stored bytes, in big-endian order.
    pub(crate) fn crc_at(&self, position: usize, budget: &mut Budget) -> Result<[u8; 4], Declined> {
        let at = IDS_START + self.objects() * self.id_len + 4 * position;
        (*self.table.read(at, 4, budget)?).try_into().map_err(Declined::unreadable)
    }

    #[inline]
    pub(crate) fn offset_at(
        &self,
        position: usize,
        budget: &mut Budget,
    ) -> Result<usize, Declined> {
        let large_offsets = self.large_offsets_start();
        let offset = self.table.number(large_offsets - 4 * (self.objects() - position), budget)?;
        let Some(large) = offset.checked_sub(LARGE_OFFSET) else { return Ok(offset) };
        Ok(big_endian(&self.table.read(large_offsets + 8 * large, 8, budget)?))
    }
}
