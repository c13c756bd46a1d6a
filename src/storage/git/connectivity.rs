//! Checks in process that packs contain everything reachable from some objects.
//!
//! The check is that of `git rev-list --objects`: commits, trees and tags are hashed and parsed,
//! and a blob in a tree need only be indexed and have the right type. The packs' checksums cover
//! the rest.
//!
//! Only success is conclusive. Git accepts some malformed objects and has no limits on its work, so
//! after an error the caller must let git decide. Packs are bytes in memory, because a read error
//! in a mapped file would kill the process.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use gix_hash::{ObjectId, oid};
use gix_object::{CommitRef, Kind, TagRef, TreeRefIter};
use gix_pack::cache::DecodeEntry;
use gix_pack::data::Entry;
use gix_pack::data::decode::entry::ResolvedBase;
use gix_pack::data::entry::Header;
use gix_zlib::Inflate;
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;

use crate::pack::PackHeader;

/// Git writes chains of at most 50 deltas by default. The limit also ends a cycle.
const MAX_DELTA_DEPTH: usize = 128;

/// The contents of a pack file and of its index.
#[derive(Debug, Clone, Copy)]
pub struct IndexedPack<'a> {
    pub pack: &'a [u8],
    pub index: &'a [u8],
}

/// Maps each tip that is an annotated tag to the first object behind it that is not a tag.
pub type PeeledTags = BTreeMap<String, String>;

/// Why the check could not confirm connectivity.
#[derive(Debug, thiserror::Error)]
pub enum Unconfirmed {
    #[error("object {0} is in none of the packs")]
    Missing(String),
    #[error("the packs exceed the limit on {0}")]
    Limit(&'static str),
    #[error("cannot read the packs: {0}")]
    Unreadable(String),
}

/// Whether a pack, index or similar file ends with the hash of its other bytes.
pub fn has_valid_checksum(file: &[u8], format: ObjectFormat) -> bool {
    let hash = hash_kind(format);
    let Some(length) = file.len().checked_sub(hash.len_in_bytes()) else { return false };
    let (content, trailer) = file.split_at(length);
    let mut hasher = gix_hash::hasher(hash);
    hasher.update(content);
    hasher.try_finalize().is_ok_and(|actual| actual.as_slice() == trailer)
}

/// Walks from `tips`, which are hexadecimal object IDs. The caller verifies the files with
/// [`has_valid_checksum`]. `max_inflated` limits the bytes that are decoded, and so time and
/// memory.
pub fn check(
    packs: &[IndexedPack<'_>],
    tips: &[String],
    format: ObjectFormat,
    max_inflated: ByteSize,
) -> Result<PeeledTags, Unconfirmed> {
    let walk = || {
        let hash = hash_kind(format);
        let packs = packs.iter().zip(0..).map(|(pack, id)| Pack::open(pack, id, hash));
        let walk = Walk {
            hash,
            packs: packs.collect::<Result<_, _>>()?,
            decoder: Decoder {
                inflate: Inflate::default(),
                resolved: ResolvedDeltas::default(),
                remaining: max_inflated.as_u64(),
                object: Vec::new(),
            },
            pending: Vec::new(),
            visited: HashMap::new(),
            tags: HashMap::new(),
        };
        walk.run(tips)
    };
    contain_panic(walk)
}

/// Whether any blob in a pack without an index starts with `prefix`. The base of a delta must be
/// given by its offset. `max_inflated` limits the bytes that are decoded.
pub fn has_blob_with_prefix(
    pack: &[u8],
    prefix: &[u8],
    format: ObjectFormat,
    max_inflated: ByteSize,
) -> Result<bool, Unconfirmed> {
    let search = || -> Result<bool, Unconfirmed> {
        let data = gix_pack::data::File::from_data(pack, PathBuf::new(), hash_kind(format))
            .map_err(unreadable)?
            .with_alloc_limit_bytes(Some(Pack::MAX_OBJECT_BYTES));
        let mut inflate = Inflate::default();
        let mut resolved = ResolvedDeltas::default();
        let mut remaining = max_inflated.as_u64();
        let mut charge = |bytes: u64| -> Result<(), Unconfirmed> {
            remaining = remaining.checked_sub(bytes).ok_or(Unconfirmed::Limit("inflated bytes"))?;
            Ok(())
        };

        let mut object = Vec::new();
        let mut offset = PackHeader::LEN as u64;
        for _ in 0..data.num_objects() {
            let entry = data.entry(offset).map_err(unreadable)?;
            charge(entry.decompressed_size)?;
            object.resize(usize::try_from(entry.decompressed_size).map_err(unreadable)?, 0);
            let length =
                data.decompress_entry(&entry, &mut inflate, &mut object).map_err(unreadable)?;
            offset = entry.data_offset + length as u64;

            let kind = if let Some(kind) = entry.header.as_kind() {
                kind
            } else {
                let outcome = data
                    .decode_entry(entry, &mut object, &mut inflate, &|_, _| Ok(None), &mut resolved)
                    .map_err(unreadable)?;
                charge(outcome.object_size)?;
                outcome.kind
            };
            if kind == Kind::Blob && object.starts_with(prefix) {
                return Ok(true);
            }
        }
        Ok(false)
    };
    contain_panic(search)
}

/// The input is untrusted, and gitoxide asserts some of its properties.
fn contain_panic<T>(parse: impl FnOnce() -> Result<T, Unconfirmed>) -> Result<T, Unconfirmed> {
    catch_unwind(AssertUnwindSafe(parse)).unwrap_or_else(|_| Err(unreadable("the parser panicked")))
}

const fn hash_kind(format: ObjectFormat) -> gix_hash::Kind {
    match format {
        ObjectFormat::Sha1 => gix_hash::Kind::Sha1,
        ObjectFormat::Sha256 => gix_hash::Kind::Sha256,
    }
}

fn unreadable(reason: impl Display) -> Unconfirmed {
    Unconfirmed::Unreadable(reason.to_string())
}

struct Pack<'a> {
    data: gix_pack::data::File<&'a [u8]>,
    index: gix_pack::index::File<&'a [u8]>,
}

impl<'a> Pack<'a> {
    /// The largest object that is decoded. Only blobs are usually larger, and few are decoded.
    const MAX_OBJECT_BYTES: usize = 4 << 20;

    /// `id` distinguishes the pack in [`ResolvedDeltas`].
    fn open(files: &IndexedPack<'a>, id: u32, hash: gix_hash::Kind) -> Result<Self, Unconfirmed> {
        let index = gix_pack::index::File::from_data(files.index, PathBuf::new(), hash)
            .map_err(unreadable)?;
        let mut data = gix_pack::data::File::from_data(files.pack, PathBuf::new(), hash)
            .map_err(unreadable)?
            .with_alloc_limit_bytes(Some(Self::MAX_OBJECT_BYTES));
        data.id = id;
        if data.checksum() != index.pack_checksum() || data.num_objects() != index.num_objects() {
            return Err(unreadable("an index belongs to another pack"));
        }
        Ok(Self { data, index })
    }

    fn offset_of(&self, id: &oid) -> Option<u64> {
        self.index.lookup(id).map(|position| self.index.pack_offset_at_index(position))
    }

    /// Returns an object's type, and its entries from the whole base to the last delta.
    fn delta_chain(&self, mut offset: u64) -> Result<(Kind, Vec<Entry>), Unconfirmed> {
        let mut chain = Vec::new();
        while chain.len() <= MAX_DELTA_DEPTH {
            let entry = self.data.entry(offset).map_err(unreadable)?;
            let base = match entry.header {
                Header::OfsDelta { base_distance } => entry.checked_base_pack_offset(base_distance),
                Header::RefDelta { base_id } => self.offset_of(&base_id),
                _ => None,
            };
            let kind = entry.header.as_kind();
            chain.push(entry);
            if let Some(kind) = kind {
                chain.reverse();
                return Ok((kind, chain));
            }
            offset = base.ok_or_else(|| unreadable("the base of a delta is not in its pack"))?;
        }
        Err(Unconfirmed::Limit("delta depth"))
    }
}

/// The results of deltas, by pack and offset.
#[derive(Default)]
struct ResolvedDeltas(HashMap<(u32, u64), (Kind, Vec<u8>)>);

impl DecodeEntry for ResolvedDeltas {
    fn put(&mut self, pack_id: u32, offset: u64, data: &[u8], kind: Kind, _compressed: usize) {
        self.0.insert((pack_id, offset), (kind, data.to_vec()));
    }

    fn get(&mut self, pack_id: u32, offset: u64, out: &mut Vec<u8>) -> Option<(Kind, usize)> {
        let (kind, data) = self.0.get(&(pack_id, offset))?;
        out.clone_from(data);
        // The compressed size serves only statistics.
        Some((*kind, 0))
    }
}

struct Decoder {
    inflate: Inflate,
    resolved: ResolvedDeltas,
    /// Bytes that may still be decoded.
    remaining: u64,
    object: Vec<u8>,
}

impl Decoder {
    /// Decodes the last entry of a delta chain. Deltas are applied one at a time, so that each is
    /// applied once and the limit covers intermediate results.
    fn decode(&mut self, pack: &Pack<'_>, chain: Vec<Entry>) -> Result<&[u8], Unconfirmed> {
        let length = chain.len();
        let mut base_size = 0;
        for (position, entry) in chain.into_iter().enumerate() {
            let known_size = if entry.header.is_delta() {
                let resolved = self.resolved.0.get(&(pack.data.id, entry.data_offset));
                resolved.map(|(_, data)| data.len() as u64)
            } else {
                Some(entry.decompressed_size)
            };
            let is_base = position + 1 < length;
            if is_base && let Some(size) = known_size {
                base_size = size;
                continue;
            }

            let decoded = pack.data.decode_entry(
                entry,
                &mut self.object,
                &mut self.inflate,
                &|id, _| {
                    let base = pack.offset_of(id).map(|offset| pack.data.entry(offset));
                    base.transpose().map(|base| base.map(ResolvedBase::InPack))
                },
                &mut self.resolved,
            );
            let outcome = decoded.map_err(unreadable)?;
            let cost = base_size.saturating_add(outcome.object_size.max(outcome.decompressed_size));
            self.remaining =
                self.remaining.checked_sub(cost).ok_or(Unconfirmed::Limit("inflated bytes"))?;
            base_size = outcome.object_size;
        }
        Ok(&self.object)
    }
}

/// A reference to an object.
struct Link {
    id: ObjectId,
    /// The type that the referring object states. A tip may have any type.
    kind: Option<Kind>,
}

struct Walk<'a> {
    hash: gix_hash::Kind,
    packs: Vec<Pack<'a>>,
    decoder: Decoder,
    pending: Vec<Link>,
    visited: HashMap<ObjectId, Kind>,
    /// The target of each visited tag.
    tags: HashMap<ObjectId, ObjectId>,
}

impl Walk<'_> {
    fn run(mut self, tips: &[String]) -> Result<PeeledTags, Unconfirmed> {
        let mut peeled = PeeledTags::new();
        for tip in tips {
            let id = ObjectId::from_hex(tip.as_bytes()).map_err(unreadable)?;
            self.pending.push(Link { id, kind: None });
            while let Some(link) = self.pending.pop() {
                let known = self.visited.get(&link.id).copied();
                let kind = known.map_or_else(|| self.visit(link.id), Ok)?;
                if link.kind.is_some_and(|expected| expected != kind) {
                    return Err(unreadable(format!("object {} has the wrong type", link.id)));
                }
            }

            // Tags cannot form a cycle, because their hashes were verified.
            let targets = std::iter::successors(self.tags.get(&id), |tag| self.tags.get(*tag));
            let target = targets.last().copied().unwrap_or(id);
            if target != id {
                peeled.insert(tip.clone(), target.to_string());
            }
            // Git reads a blob that a tip or tag names.
            if self.visited.get(&target) == Some(&Kind::Blob) {
                let (pack, offset) = locate(&self.packs, target)?;
                let (kind, chain) = pack.delta_chain(offset)?;
                check_hash(target, kind, self.decoder.decode(pack, chain)?)?;
            }
        }
        Ok(peeled)
    }

    /// Queues the objects that `id` refers to, and returns its type.
    fn visit(&mut self, id: ObjectId) -> Result<Kind, Unconfirmed> {
        let (pack, offset) = locate(&self.packs, id)?;
        let (kind, chain) = pack.delta_chain(offset)?;
        self.visited.insert(id, kind);
        if kind == Kind::Blob {
            return Ok(kind);
        }

        let object = self.decoder.decode(pack, chain)?;
        check_hash(id, kind, object)?;
        match kind {
            Kind::Commit => {
                let commit = CommitRef::from_bytes(object, self.hash).map_err(unreadable)?;
                self.pending.extend(commit.parents().map(|id| Link { id, kind: Some(kind) }));
                self.pending.push(Link { id: commit.tree(), kind: Some(Kind::Tree) });
            }
            Kind::Tag => {
                let tag = TagRef::from_bytes(object, self.hash).map_err(unreadable)?;
                self.tags.insert(id, tag.target());
                self.pending.push(Link { id: tag.target(), kind: Some(tag.target_kind) });
            }
            Kind::Tree => queue_tree_entries(object, self.hash, &mut self.pending)?,
            Kind::Blob => {}
        }
        Ok(kind)
    }
}

/// Returns the first pack that has an object, and its offset there.
fn locate<'p, 'a>(packs: &'p [Pack<'a>], id: ObjectId) -> Result<(&'p Pack<'a>, u64), Unconfirmed> {
    let found = packs.iter().find_map(|pack| Some((pack, pack.offset_of(&id)?)));
    found.ok_or_else(|| Unconfirmed::Missing(id.to_string()))
}

fn check_hash(id: ObjectId, kind: Kind, object: &[u8]) -> Result<(), Unconfirmed> {
    if gix_object::compute_hash(id.kind(), kind, object).map_err(unreadable)? == id {
        return Ok(());
    }
    Err(unreadable(format!("object {id} does not match its hash")))
}

fn queue_tree_entries(
    tree: &[u8],
    hash: gix_hash::Kind,
    pending: &mut Vec<Link>,
) -> Result<(), Unconfirmed> {
    for entry in TreeRefIter::from_bytes(tree, hash) {
        let entry = entry.map_err(unreadable)?;
        if entry.filename.is_empty() {
            return Err(unreadable("a tree entry has no name"));
        }
        let kind = match entry.mode.value() {
            0o040_000 => Kind::Tree,
            0o100_644 | 0o100_664 | 0o100_755 | 0o120_000 => Kind::Blob,
            // A submodule's commit is in another repository.
            0o160_000 => continue,
            mode => return Err(unreadable(format!("a tree entry has mode {mode:o}"))),
        };
        pending.push(Link { id: entry.oid.to_owned(), kind: Some(kind) });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
