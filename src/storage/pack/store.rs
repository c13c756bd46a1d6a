//! Reads the packs and loose objects of a repository.

mod layout;

use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use gix_hash::ObjectId;
use gix_object::Kind;

use crate::budget::Budget;
use crate::decode::{Decoder, Object, Pack, PackData};
use crate::index::Index;
use crate::object::{Tag, parse_id, split_once};
use crate::reverse_index::ReverseIndex;
use crate::table::SMALL_FILE_BYTES;
use crate::{Declined, HashKind, IndexCache, NewPack, require};
pub(crate) use layout::{MAIN_PACK, Place, StoredEntry};

/// Limits open files, and the memory for indexes and small packs.
const MAX_PACKS: usize = 256;
/// Enough of a loose object's file for its header, even after a large Huffman table.
const LOOSE_START_BYTES: u64 = 1024;
/// The longest type, a space, a 64-bit size and a NUL.
const MAX_LOOSE_HEADER_LEN: usize = 28;
/// Tags that are followed from one ID.
const MAX_TAG_DEPTH: usize = 16;

/// The objects of a repository, with the packs that existed when it was opened.
///
/// Large packs and indexes are mapped into memory. A read error or truncation then raises SIGBUS,
/// so a process that must survive a bad disk cannot use this type.
pub struct ObjectStore {
    directory: PathBuf,
    hash: HashKind,
    packs: Vec<StoredPack>,
}

struct StoredPack {
    path: PathBuf,
    index: Rc<Index<'static>>,
    file: OnceCell<PackFile>,
    reverse_index: OnceCell<ReverseIndex>,
    has_reverse_file: bool,
    has_bitmaps: bool,
    is_index_verified: Cell<bool>,
}

enum PackFile {
    /// Reading a small file is cheaper than mapping it.
    Read(Vec<u8>),
    Mapped(gix_pack::data::File),
}

impl ObjectStore {
    pub fn open(
        objects_dir: &Path,
        hash: HashKind,
        indexes: &mut IndexCache,
    ) -> Result<Self, Declined> {
        let mut store = Self { directory: objects_dir.to_owned(), hash, packs: Vec::new() };
        store.add_packs(objects_dir, indexes)?;
        Ok(store)
    }

    /// Adds the packs of another object directory, such as that of a staged push.
    pub fn add_packs(
        &mut self,
        objects_dir: &Path,
        indexes: &mut IndexCache,
    ) -> Result<(), Declined> {
        let pack_dir = objects_dir.join("pack");
        let mut names = BTreeSet::new();
        for entry in std::fs::read_dir(&pack_dir)? {
            names.extend(entry?.file_name().into_string());
        }
        let packs = &mut self.packs;
        for name in &names {
            let pack_name = name.strip_suffix(".idx").map(|stem| format!("{stem}.pack"));
            // Like git, ignore an index that has no pack.
            let Some(pack_name) = pack_name.filter(|name| names.contains(name)) else {
                continue;
            };
            if packs.len() == MAX_PACKS {
                return Err(Declined::Limit("packs"));
            }
            let index = indexes.open(pack_dir.join(name), self.hash)?;
            let has = |extension| names.contains(&pack_name.replace(".pack", extension));
            packs.push(StoredPack {
                has_reverse_file: has(".rev"),
                has_bitmaps: has(".bitmap"),
                ..StoredPack::new(pack_dir.join(&pack_name), index)
            });
        }
        // The small packs have the recent objects, and their indexes are in memory.
        packs.sort_by_key(|pack| pack.index.objects());
        Ok(())
    }

    /// Adds a copy of a pack that is not on disk, such as the result of [`crate::accept`].
    pub fn add_new_pack(&mut self, new: &NewPack) -> Result<(), Declined> {
        let index = Rc::new(Index::in_memory(new.index.clone().into(), self.hash)?);
        let file = OnceCell::from(PackFile::Read(new.pack.clone()));
        self.packs.insert(0, StoredPack { file, ..StoredPack::new(PathBuf::new(), index) });
        Ok(())
    }

    /// Lets a large index be loaded at once, if so many lookups would cost more.
    pub(crate) fn expect_lookups(&self, count: usize) {
        if let Some(largest) = self.packs.iter().max_by_key(|pack| pack.index.objects()) {
            largest.index.expect_lookups(count);
        }
    }

    /// Returns a pack that has an object, and the object's offset there.
    fn find_packed(
        &self,
        id: ObjectId,
        budget: &mut Budget,
    ) -> Result<Option<(Pack<'_>, usize)>, Declined> {
        let Some(place) = self.locate(id, budget)? else { return Ok(None) };
        Ok(Some((self.pack(place.pack, budget)?, place.offset)))
    }

    fn locate(&self, id: ObjectId, budget: &mut Budget) -> Result<Option<Place>, Declined> {
        for (pack, stored) in self.packs.iter().enumerate() {
            if let Some(offset) = stored.index.find(&id, budget)? {
                return Ok(Some(Place { pack, offset }));
            }
        }
        Ok(None)
    }

    fn pack(&self, number: usize, budget: &mut Budget) -> Result<Pack<'_>, Declined> {
        let pack = &self.packs[number];
        let data = PackData::new(pack.bytes(self.hash, budget)?, self.hash)?;
        Ok(Pack { number, data, index: &pack.index })
    }

    fn find_loose(&self, id: ObjectId) -> Result<Option<File>, Declined> {
        let hex = id.to_string();
        match File::open(self.directory.join(&hex[..2]).join(&hex[2..])) {
            Ok(file) => Ok(Some(file)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

impl StoredPack {
    fn new(path: PathBuf, index: Rc<Index<'static>>) -> Self {
        Self {
            path,
            index,
            file: OnceCell::new(),
            reverse_index: OnceCell::new(),
            has_reverse_file: false,
            has_bitmaps: false,
            is_index_verified: Cell::new(false),
        }
    }

    fn bytes(&self, hash: HashKind, budget: &mut Budget) -> Result<&[u8], Declined> {
        if let Some(file) = self.file.get() {
            return Ok(file.bytes());
        }
        // The index may come from the cache, and git must find the object through its file.
        if let Some(kept) = self.index.whole() {
            let current = Index::open(&self.path.with_extension("idx"), hash)?;
            require(current.whole() == Some(kept), "an index that has changed")?;
        }
        let file = File::open(&self.path)?;
        let length = file.metadata()?.len();
        let file = if length <= SMALL_FILE_BYTES {
            PackFile::Read(read_start(&file, length, budget)?)
        } else {
            let mapped = gix_pack::data::File::at(&self.path, hash.gix());
            PackFile::Mapped(mapped.map_err(Declined::unreadable)?)
        };
        require(self.index.describes(file.bytes(), budget)?, "an index of another pack")?;
        Ok(self.file.get_or_init(|| file).bytes())
    }
}

impl PackFile {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Read(bytes) => bytes,
            Self::Mapped(file) => file.entry_slice(0..file.data_len() as u64).unwrap_or_default(),
        }
    }
}

pub(crate) fn read_start(
    file: &File,
    length: u64,
    budget: &mut Budget,
) -> Result<Vec<u8>, Declined> {
    let mut bytes = vec![0; budget.allocate(length)?];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Reads from a store within one budget.
pub(crate) struct StoreReader<'a> {
    pub(crate) store: &'a ObjectStore,
    pub(crate) hash: HashKind,
    pub(crate) decoder: Decoder,
}

struct LooseHeader {
    kind: Kind,
    size: u64,
    length: usize,
}

impl<'a> StoreReader<'a> {
    pub(crate) fn new(store: &'a ObjectStore) -> Self {
        Self::with_budget(store, Budget::DEFAULT_BYTES)
    }

    pub(crate) fn with_budget(store: &'a ObjectStore, bytes: u64) -> Self {
        Self { store, hash: store.hash, decoder: Decoder::new(bytes) }
    }

    /// Returns the type of an object without reading its content.
    pub(crate) fn kind(&mut self, id: ObjectId) -> Result<Kind, Declined> {
        let budget = &mut self.decoder.budget;
        if let Some((pack, offset)) = self.store.find_packed(id, budget)? {
            return pack.kind(offset, budget);
        }
        Ok(self.find_loose_header(id)?.kind)
    }

    /// Returns the size of an object without reading its content.
    pub(crate) fn size(&mut self, id: ObjectId) -> Result<u64, Declined> {
        if let Some((pack, offset)) = self.store.find_packed(id, &mut self.decoder.budget)? {
            return self.decoder.size(pack.data, offset);
        }
        Ok(self.find_loose_header(id)?.size)
    }

    /// Returns whether the repository lacks an object, so that only an added pack can have it.
    pub(crate) fn is_staged(&mut self, id: ObjectId) -> bool {
        let ObjectStore { directory, packs, .. } = self.store;
        let mut own = packs.iter().filter(|pack| pack.path.starts_with(directory));
        own.all(|pack| matches!(pack.index.find(&id, &mut self.decoder.budget), Ok(None)))
            && matches!(self.store.find_loose(id), Ok(None))
    }

    fn find_loose_header(&mut self, id: ObjectId) -> Result<LooseHeader, Declined> {
        let file = self.store.find_loose(id)?.ok_or_else(|| Declined::Missing(id.to_string()))?;
        let mut start = Vec::with_capacity(self.decoder.budget.allocate(LOOSE_START_BYTES)?);
        file.take(LOOSE_START_BYTES).read_to_end(&mut start)?;
        self.loose_header(&start)
    }

    /// Reads an object and verifies its hash.
    pub(crate) fn read(&mut self, id: ObjectId) -> Result<Object, Declined> {
        self.try_read(id)?.ok_or_else(|| Declined::Missing(id.to_string()))
    }

    pub(crate) fn try_read(&mut self, id: ObjectId) -> Result<Option<Object>, Declined> {
        let object = match self.store.find_packed(id, &mut self.decoder.budget)? {
            Some((pack, offset)) => self.decoder.read(pack, offset)?,
            None => match self.store.find_loose(id)? {
                Some(file) => self.read_loose(&file)?,
                None => return Ok(None),
            },
        };
        // The decoder charges nothing for an object that it has already decoded.
        self.decoder.budget.charge(object.data.len() as u64)?;
        object.verified(id, self.hash).map(Some)
    }

    fn read_loose(&mut self, file: &File) -> Result<Object, Declined> {
        let compressed = read_start(file, file.metadata()?.len(), &mut self.decoder.budget)?;
        let header = self.loose_header(&compressed)?;
        let size = header.size.saturating_add(header.length as u64);
        let (mut data, consumed) = self.decoder.inflate(&compressed, size)?;
        require(consumed == compressed.len(), "bytes after a loose object")?;
        data.drain(..header.length);
        Ok(Object { kind: header.kind, data: Rc::new(data) })
    }

    fn loose_header(&mut self, compressed: &[u8]) -> Result<LooseHeader, Declined> {
        let mut start = [b'?'; MAX_LOOSE_HEADER_LEN];
        self.decoder.inflate_start(compressed, &mut start)?;
        let parse = || {
            let (header, _) = split_once(&start, 0)?;
            let (kind, digits) = split_once(header, b' ')?;
            let kind = Kind::from_bytes(kind).ok()?;
            let size: u64 = str::from_utf8(digits).ok()?.parse().ok()?;
            let is_canonical = size.to_string().as_bytes() == digits;
            is_canonical.then_some(LooseHeader { kind, size, length: header.len() + 1 })
        };
        parse().ok_or(Declined::Unusual("a malformed loose object"))
    }

    /// Returns the first object behind `id` that is not a tag, which may be `id` itself.
    pub(crate) fn peel(&mut self, mut id: ObjectId) -> Result<(ObjectId, Kind), Declined> {
        let mut kind = self.kind(id)?;
        for _ in 0..=MAX_TAG_DEPTH {
            if kind != Kind::Tag {
                return Ok((id, kind));
            }
            let object = self.read(id)?;
            let tag = Tag::parse(&object.data, self.hash)?;
            id = tag.target;
            kind = self.kind(id)?;
            require(kind == tag.target_kind, "a link to an object of the wrong type")?;
        }
        Err(Declined::Limit("nested tags"))
    }
}

/// Returns for each hexadecimal ID the object behind its tags, or `None` if it is not a tag.
/// Declines if an object is missing.
pub fn peel(store: &mut ObjectStore, ids: &[String]) -> Result<Vec<Option<String>>, Declined> {
    let mut reader = StoreReader::new(store);
    let peel_one = |hex: &String| {
        let id = parse_id(hex.as_bytes(), reader.hash)?;
        let (target, _) = reader.peel(id)?;
        Ok((target != id).then(|| target.to_string()))
    };
    ids.iter().map(peel_one).collect()
}
