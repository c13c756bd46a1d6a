//! Merges small packs by copying their compressed entries.
//!
//! The first copy of an object wins. A completed thin pack repeats its bases whole, so keeping the
//! older copy preserves the deltas between pushes.

use std::collections::HashMap;
use std::fs::File;
use std::path::Path;

use gix_hash::ObjectId;
use gix_pack::data::entry::Header;

use crate::budget::Budget;
use crate::checksum::has_valid_checksum;
use crate::decode::{Decoder, Entry, MAX_DELTA_DEPTH, Pack, PackData};
use crate::encode::PackWriter;
use crate::index::Index;
use crate::store::read_start;
use crate::{Declined, HashKind, NewPack, require};

/// The limit on the total size of the `.pack` files that [`merge`] reads.
pub const MAX_MERGE_BYTES: u64 = 4 << 20;
/// Git's default for `pack.depth`.
const MAX_WRITTEN_DEPTH: usize = 50;

/// Where an object is in the new pack.
#[derive(Clone, Copy)]
struct Written {
    offset: usize,
    /// The length of its chain of deltas.
    depth: usize,
}

struct Merge {
    hash: HashKind,
    decoder: Decoder,
    writer: PackWriter,
    written: HashMap<ObjectId, Written>,
    /// Whether an object may be inflated and written whole, to end a long chain of deltas.
    may_inflate: bool,
}

/// Returns one pack with every object of `packs`, which are stems in `objects/pack`, oldest first.
///
/// The result can equal one of the sources, and then has its name.
pub fn merge(objects_dir: &Path, hash: HashKind, packs: &[String]) -> Result<NewPack, Declined> {
    let mut merge = Merge::new(hash);
    let mut total = 0;
    for (number, stem) in packs.iter().enumerate() {
        let budget = &mut merge.decoder.budget;
        let open = |extension| File::open(objects_dir.join(format!("pack/{stem}.{extension}")));
        let file = open("pack")?;
        let length = file.metadata()?.len();
        total += length;
        if total > MAX_MERGE_BYTES {
            return Err(Declined::Limit("the size of a merge"));
        }
        let pack = read_start(&file, length, budget)?;
        let file = open("idx")?;
        let index = read_start(&file, file.metadata()?.len(), budget)?;
        let is_intact = has_valid_checksum(&pack, hash) && has_valid_checksum(&index, hash);
        require(is_intact, "a pack or index with the wrong checksum")?;

        let index = Index::from_bytes(&index, hash)?;
        require(index.describes(&pack, budget)?, "an index of another pack")?;
        merge.add_pack(Pack { number, data: PackData::new(&pack, hash)?, index: &index })?;
    }
    merge.writer.finish()
}

/// Like [`merge`], for results of [`crate::accept`] that are still in memory. It inflates no
/// object, so its time and its result are proportional to the size of `packs`.
pub fn merge_new(hash: HashKind, packs: &[&NewPack]) -> Result<NewPack, Declined> {
    let mut merge = Merge { may_inflate: false, ..Merge::new(hash) };
    for (number, new) in packs.iter().enumerate() {
        let index = Index::from_bytes(&new.index, hash)?;
        merge.add_pack(Pack { number, data: PackData::new(&new.pack, hash)?, index: &index })?;
    }
    merge.writer.finish()
}

impl Merge {
    fn new(hash: HashKind) -> Self {
        let decoder = Decoder::new(Budget::DEFAULT_BYTES);
        Self {
            hash,
            decoder,
            writer: PackWriter::new(hash),
            written: HashMap::new(),
            may_inflate: true,
        }
    }

    fn add_pack(&mut self, pack: Pack<'_>) -> Result<(), Declined> {
        let entries = pack.index.entries(&mut self.decoder.budget)?;
        let position_of = |entry: &Entry| {
            let position = entries.binary_search_by_key(&entry.offset, |(offset, _)| *offset);
            position.map_err(|_| Declined::Unusual("a delta whose base is not indexed"))
        };

        for first in 0..entries.len() {
            // The positions of objects that wait for their base, which may come later in the pack.
            let mut waiting = vec![first];
            while let Some(&position) = waiting.last() {
                let (offset, id) = entries[position];
                if self.written.contains_key(&id) {
                    waiting.pop();
                    continue;
                }
                let entry = pack.data.entry(offset)?;
                let mut base = None;
                if entry.header.is_delta() {
                    let position = position_of(&pack.base(&entry, &mut self.decoder.budget)?)?;
                    base = self.written.get(&entries[position].1).copied();
                    if base.is_none() {
                        if waiting.len() > MAX_DELTA_DEPTH {
                            return Err(Declined::Limit("delta depth"));
                        }
                        waiting.push(position);
                        continue;
                    }
                }
                let end = entries.get(position + 1).map_or(pack.data.bytes.len(), |next| next.0);
                self.write(pack, id, &entry, end, base)?;
            }
        }
        Ok(())
    }

    /// Writes the entry that ends at `end`. `base` is set for a delta.
    fn write(
        &mut self,
        pack: Pack<'_>,
        id: ObjectId,
        entry: &Entry,
        end: usize,
        base: Option<Written>,
    ) -> Result<(), Declined> {
        let offset = self.writer.offset();
        let mut depth = base.map_or(0, |base| base.depth + 1);
        if depth > MAX_WRITTEN_DEPTH {
            require(self.may_inflate, "a long chain of deltas")?;
            let object = self.decoder.read(pack, entry.offset)?.verified(id, self.hash)?;
            self.writer.compress(id, &object)?;
            depth = 0;
        } else {
            let header = base.map_or(entry.header, |base| Header::OfsDelta {
                base_distance: (offset - base.offset) as u64,
            });
            let compressed = pack.data.bytes.get(entry.data_offset..end);
            let compressed = compressed.ok_or(Declined::Unusual("overlapping entries"))?;
            self.writer.copy(id, header, entry.size, compressed)?;
        }
        self.written.insert(id, Written { offset, depth });
        Ok(())
    }
}
