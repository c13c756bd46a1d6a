//! Tells where and how the objects of a store are packed, so that their entries can be copied.

use std::cmp::Reverse;

use gix_hash::ObjectId;
use serde::{Deserialize, Serialize};

use super::{ObjectStore, StoreReader};
use crate::Declined;
use crate::bitmap::Bitmaps;
use crate::budget::Budget;
use crate::decode::Entry;
use crate::index::Index;
use crate::reverse_index::ReverseIndex;
use crate::table::MAX_LOADED_BYTES;

/// The number of the pack with bitmaps, or else of the largest one.
pub(crate) const MAIN_PACK: usize = 0;

/// Where an entry starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Place {
    pub(crate) pack: usize,
    pub(crate) offset: usize,
}

/// The bytes of an entry in its pack.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct StoredEntry {
    pub(crate) pack: usize,
    pub(crate) offset: usize,
    pub(crate) len: usize,
    pub(crate) crc: [u8; 4],
}

impl ObjectStore {
    /// Makes lookups prefer the [`MAIN_PACK`], and then the larger packs, which have more deltas.
    pub(crate) fn put_main_pack_first(&mut self) {
        self.packs.sort_by_key(|pack| Reverse((pack.has_bitmaps, pack.index.objects())));
    }

    pub(crate) fn packed_objects(&self) -> usize {
        self.packs.iter().map(|pack| pack.index.objects()).sum()
    }

    pub(crate) fn main_objects(&self) -> usize {
        self.packs[MAIN_PACK].index.objects()
    }

    pub(crate) fn pack_names(&self) -> impl Iterator<Item = Option<&str>> {
        self.packs.iter().map(|pack| pack.path.file_name()?.to_str())
    }

    pub(crate) fn has_bitmaps(&self) -> bool {
        self.packs.get(MAIN_PACK).is_some_and(|pack| pack.has_bitmaps)
    }

    pub(crate) fn open_bitmaps(&self, budget: &mut Budget) -> Result<Bitmaps, Declined> {
        let main = &self.packs[MAIN_PACK];
        if main.index.file_len() > MAX_LOADED_BYTES {
            return Err(Declined::Limit("the size of an index"));
        }
        Bitmaps::open(&main.path.with_extension("bitmap"), &main.index, self.hash, budget)
    }

    pub(crate) fn verify_main_index(&self) -> Result<(), Declined> {
        let main = &self.packs[MAIN_PACK];
        if !main.is_index_verified.get() {
            main.index.verify(self.hash)?;
            main.is_index_verified.set(true);
        }
        Ok(())
    }

    #[inline]
    fn indexes(
        &self,
        pack: usize,
        budget: &mut Budget,
    ) -> Result<(&Index<'static>, &ReverseIndex), Declined> {
        let pack = &self.packs[pack];
        if let Some(reverse) = pack.reverse_index.get() {
            return Ok((&pack.index, reverse));
        }
        let reverse = if pack.has_reverse_file {
            ReverseIndex::open(&pack.path.with_extension("rev"), &pack.index, self.hash, budget)?
        } else {
            ReverseIndex::compute(&pack.index, budget)?
        };
        Ok((&pack.index, pack.reverse_index.get_or_init(|| reverse)))
    }
}

impl<'a> StoreReader<'a> {
    pub(crate) fn locate(&mut self, id: ObjectId) -> Result<Option<Place>, Declined> {
        self.store.locate(id, &mut self.decoder.budget)
    }

    pub(crate) fn main_position(&mut self, id: ObjectId) -> Result<Option<usize>, Declined> {
        self.store.packs[MAIN_PACK].index.position(&id, &mut self.decoder.budget)
    }

    pub(crate) fn main_rank(&mut self, id: ObjectId) -> Result<Option<usize>, Declined> {
        let offset = self.store.packs[MAIN_PACK].index.find(&id, &mut self.decoder.budget)?;
        offset.map(|offset| self.rank(Place { pack: MAIN_PACK, offset })).transpose()
    }

    pub(crate) fn rank(&mut self, place: Place) -> Result<usize, Declined> {
        let budget = &mut self.decoder.budget;
        let (index, reverse) = self.store.indexes(place.pack, budget)?;
        reverse.rank(index, place.offset, budget)
    }

    pub(crate) fn id_at(&mut self, place: Place) -> Result<ObjectId, Declined> {
        let rank = self.rank(place)?;
        let budget = &mut self.decoder.budget;
        let (index, reverse) = self.store.indexes(place.pack, budget)?;
        index.id_at(reverse.position(index, rank, budget)?, budget)
    }

    pub(crate) fn entry(&mut self, place: Place) -> Result<Entry, Declined> {
        self.store.pack(place.pack, &mut self.decoder.budget)?.data.entry(place.offset)
    }

    /// Returns the base of a delta of this pack.
    pub(crate) fn base(&mut self, pack: usize, delta: &Entry) -> Result<Entry, Declined> {
        let budget = &mut self.decoder.budget;
        self.store.pack(pack, budget)?.base(delta, budget)
    }

    pub(crate) fn stored_entry(
        &mut self,
        pack: usize,
        rank: usize,
    ) -> Result<StoredEntry, Declined> {
        let budget = &mut self.decoder.budget;
        let (index, reverse) = self.store.indexes(pack, budget)?;
        let position = reverse.position(index, rank, budget)?;
        let offset = index.offset_at(position, budget)?;
        let end = if rank + 1 < index.objects() {
            index.offset_at(reverse.position(index, rank + 1, budget)?, budget)?
        } else {
            self.store.pack(pack, budget)?.data.bytes.len()
        };
        let len = end.checked_sub(offset).filter(|len| *len > 0);
        let len = len.ok_or(Declined::Unusual("entries out of order"))?;
        Ok(StoredEntry { pack, offset, len, crc: index.crc_at(position, budget)? })
    }

    /// Returns an entry as it is stored. Inflating it has shown where it ends.
    pub(crate) fn entry_bytes(&mut self, place: Place) -> Result<&'a [u8], Declined> {
        let data = self.store.pack(place.pack, &mut self.decoder.budget)?.data;
        let (_, end) = self.decoder.inflate_entry(data, &data.entry(place.offset)?)?;
        Ok(&data.bytes[place.offset..end])
    }
}
