//! Decodes every entry of a pushed pack, in the order in which `git index-pack --fix-thin` does.

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use gix_hash::ObjectId;
use gix_pack::data::entry::Header;

use super::Push;
use crate::checksum::has_valid_checksum;
use crate::decode::{Entry, MAX_DELTA_DEPTH, Object, PACK_HEADER_LEN, PackData};
use crate::encode::PackWriter;
use crate::store::StoreReader;
use crate::{Declined, HashKind, NewPack, require};

pub(super) const MAX_OBJECTS: usize = 1000;

pub(super) type Objects = BTreeMap<ObjectId, Object>;

pub(super) struct Unpacked<'a> {
    hash: HashKind,
    entries: Vec<PushedEntry<'a>>,
    pub(super) objects: Objects,
    /// Stored objects on which the pack's deltas depend.
    bases: Vec<(ObjectId, Object)>,
}

struct PushedEntry<'a> {
    entry: Entry,
    compressed: &'a [u8],
    inflated: Rc<Vec<u8>>,
    /// Set once the entry is resolved.
    id: Option<ObjectId>,
}

/// How a delta names its base.
#[derive(PartialEq, Eq, Hash)]
enum Base {
    Offset(usize),
    Id(ObjectId),
}

struct Unpacker<'a, 'r, 's> {
    reader: &'r mut StoreReader<'s>,
    push: &'r Push,
    /// The bytes that count towards [`Push::max_inflated_size`].
    inflated: u64,
    /// The positions of the deltas that wait for each base.
    waiting: HashMap<Base, Vec<usize>>,
    result: Unpacked<'a>,
}

pub(super) fn unpack<'a>(
    reader: &mut StoreReader<'_>,
    push: &Push,
    pack: &'a [u8],
) -> Result<Unpacked<'a>, Declined> {
    let hash = reader.hash;
    let data = PackData::new(pack, hash)?;
    if data.objects() > MAX_OBJECTS {
        return Err(Declined::Limit("objects"));
    }
    require(has_valid_checksum(pack, hash), "a pack with the wrong checksum")?;
    let result = Unpacked { hash, entries: Vec::new(), objects: Objects::new(), bases: Vec::new() };
    let mut unpacker = Unpacker { reader, push, inflated: 0, waiting: HashMap::new(), result };
    unpacker.inflate_entries(data)?;
    unpacker.resolve_entries()?;
    Ok(unpacker.result)
}

impl<'a> Unpacker<'a, '_, '_> {
    fn inflate_entries(&mut self, pack: PackData<'a>) -> Result<(), Declined> {
        let mut offset = PACK_HEADER_LEN;
        for position in 0..pack.objects() {
            let entry = pack.entry(offset)?;
            self.count_object(entry.size)?;
            let (inflated, end) = self.reader.decoder.inflate_entry(pack, &entry)?;
            let base = match entry.header {
                Header::RefDelta { base_id } => Some(Base::Id(base_id)),
                _ => entry.base_offset().map(Base::Offset),
            };
            if let Some(base) = base {
                self.waiting.entry(base).or_default().push(position);
            }
            let compressed = &pack.bytes[entry.data_offset..end];
            let inflated = Rc::new(inflated);
            self.result.entries.push(PushedEntry { entry, compressed, inflated, id: None });
            offset = end;
        }
        require(offset == pack.bytes.len(), "bytes after the last object")
    }

    fn resolve_entries(&mut self) -> Result<(), Declined> {
        for position in 0..self.result.entries.len() {
            let pushed = &self.result.entries[position];
            if let Some(kind) = pushed.entry.header.as_kind() {
                let object = Object { kind, data: Rc::clone(&pushed.inflated) };
                let deltas = self.add(position, &object)?;
                self.apply_deltas(object, deltas)?;
            }
        }
        for position in 0..self.result.entries.len() {
            let pushed = &self.result.entries[position];
            // A base that is not stored may still be the result of a later delta. If it is both,
            // the completed pack has it twice, which git refuses too.
            if pushed.id.is_none()
                && let Header::RefDelta { base_id } = pushed.entry.header
                && let Some(base) = self.reader.try_read(base_id)?
            {
                self.result.bases.push((base_id, base.clone()));
                let deltas = self.waiting.remove(&Base::Id(base_id)).unwrap_or_default();
                self.apply_deltas(base, deltas)?;
            }
        }
        require(self.result.objects.len() == self.result.entries.len(), "a delta without a base")
    }

    /// Resolves the deltas at the given positions, and then those that depend on them.
    fn apply_deltas(&mut self, base: Object, deltas: Vec<usize>) -> Result<(), Declined> {
        let mut pending = vec![(base, deltas, 1)];
        while let Some((base, deltas, depth)) = pending.pop() {
            for position in deltas {
                if depth > MAX_DELTA_DEPTH {
                    return Err(Declined::Limit("delta depth"));
                }
                let pushed = &self.result.entries[position];
                let object = self.reader.decoder.apply(&base, &pushed.inflated)?;
                if matches!(pushed.entry.header, Header::RefDelta { .. }) {
                    self.count_bytes(base.data.len() as u64)?;
                }
                self.count_object(object.data.len() as u64)?;
                let dependents = self.add(position, &object)?;
                pending.push((object, dependents, depth + 1));
            }
        }
        Ok(())
    }

    /// Records the object of an entry, and returns the positions of the deltas that wait for it.
    fn add(&mut self, position: usize, object: &Object) -> Result<Vec<usize>, Declined> {
        let id = object.id(self.result.hash)?;
        require(self.result.objects.insert(id, object.clone()).is_none(), "a duplicate object")?;
        let stored = self.reader.try_read(id)?;
        require(stored.is_none_or(|stored| stored == *object), "a collision with a stored object")?;

        let pushed = &mut self.result.entries[position];
        pushed.id = Some(id);
        let names = [Base::Offset(pushed.entry.offset), Base::Id(id)];
        Ok(names.iter().filter_map(|name| self.waiting.remove(name)).flatten().collect())
    }

    fn count_object(&mut self, size: u64) -> Result<(), Declined> {
        if exceeds(size, self.push.max_object_size) {
            return Err(Declined::Limit("the size of an object"));
        }
        self.count_bytes(size)
    }

    fn count_bytes(&mut self, size: u64) -> Result<(), Declined> {
        self.inflated = self.inflated.saturating_add(size);
        if exceeds(self.inflated, self.push.max_inflated_size) {
            return Err(Declined::Limit("the inflated size of a push"));
        }
        Ok(())
    }
}

fn exceeds(size: u64, limit: u64) -> bool {
    limit != 0 && size > limit
}

impl Unpacked<'_> {
    /// Appends the stored bases. Headers are canonical, so the pushed entries keep their bytes and
    /// their offsets.
    pub(super) fn complete(self) -> Result<NewPack, Declined> {
        let mut writer = PackWriter::new(self.hash);
        for pushed in self.entries {
            let id = pushed.id.ok_or(Declined::Unusual("a delta without a base"))?;
            writer.copy(id, pushed.entry.header, pushed.entry.size, pushed.compressed)?;
        }
        for (id, base) in &self.bases {
            writer.compress(*id, base)?;
        }
        writer.finish()
    }
}
