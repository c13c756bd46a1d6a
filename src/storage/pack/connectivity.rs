//! Checks in process that packs contain everything reachable from some objects.
//!
//! The check is that of `git rev-list --objects`: commits, trees and tags are hashed and parsed,
//! and a blob in a tree need only be indexed and have the right type. The packs' checksums cover
//! the rest.
//!
//! Packs are bytes in memory, because a read error in a mapped file would kill the process.

use std::collections::{BTreeMap, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use gix_hash::ObjectId;
use gix_object::{CommitRef, Kind, TagRef, TreeRefIter};

pub use crate::checksum::has_valid_checksum;
use crate::decode::{Decoder, Object, PACK_HEADER_LEN, Pack, PackData};
use crate::index::Index;
use crate::object::parse_id;
use crate::{Declined, HashKind, require};

/// The contents of a pack file and of its index.
#[derive(Debug, Clone, Copy)]
pub struct IndexedPack<'a> {
    pub pack: &'a [u8],
    pub index: &'a [u8],
}

/// Maps each tip that is an annotated tag to the first object behind it that is not a tag.
pub type PeeledTags = BTreeMap<String, String>;

/// Walks from `tips`, which are hexadecimal object IDs. The caller verifies the files with
/// [`has_valid_checksum`]. `max_inflated` limits the bytes that are decoded, and so time and
/// memory.
pub fn check(
    packs: &[IndexedPack<'_>],
    tips: &[String],
    hash: HashKind,
    max_inflated: u64,
) -> Result<PeeledTags, Declined> {
    contain_panic(|| {
        let indexes = packs.iter().map(|files| Index::from_bytes(files.index, hash));
        let indexes = indexes.collect::<Result<Vec<_>, _>>()?;
        let mut walk = Walk {
            hash,
            packs: Vec::new(),
            decoder: Decoder::new(max_inflated),
            pending: Vec::new(),
            visited: HashMap::new(),
            tags: HashMap::new(),
        };
        for (number, (files, index)) in packs.iter().zip(&indexes).enumerate() {
            let is_pair = index.describes(files.pack, &mut walk.decoder.budget)?;
            require(is_pair, "an index of another pack")?;
            walk.packs.push(Pack { number, data: PackData::new(files.pack, hash)?, index });
        }
        walk.run(tips)
    })
}

/// Whether any blob in a pack without an index starts with `prefix`. The base of a delta must be
/// given by its offset. `max_inflated` limits the bytes that are decoded.
pub fn has_blob_with_prefix(
    pack: &[u8],
    prefix: &[u8],
    hash: HashKind,
    max_inflated: u64,
) -> Result<bool, Declined> {
    contain_panic(|| {
        let pack = PackData::new(pack, hash)?;
        let mut decoder = Decoder::new(max_inflated);
        let mut objects = HashMap::new();
        let mut offset = PACK_HEADER_LEN;
        for _ in 0..pack.objects() {
            let entry = pack.entry(offset)?;
            let (data, end) = decoder.inflate_entry(pack, &entry)?;
            let object = if let Some(kind) = entry.header.as_kind() {
                Object { kind, data: Rc::new(data) }
            } else {
                let base = entry.base_offset().and_then(|base| objects.get(&base));
                decoder.apply(base.ok_or(Declined::Unusual("a delta without a base"))?, &data)?
            };
            if object.kind == Kind::Blob && object.data.starts_with(prefix) {
                return Ok(true);
            }
            objects.insert(offset, object);
            offset = end;
        }
        Ok(false)
    })
}

/// The input is untrusted, and gitoxide asserts some of its properties.
fn contain_panic<T>(parse: impl FnOnce() -> Result<T, Declined>) -> Result<T, Declined> {
    let panicked = |_| Err(Declined::unreadable("the parser panicked"));
    catch_unwind(AssertUnwindSafe(parse)).unwrap_or_else(panicked)
}

/// A reference to an object.
struct Link {
    id: ObjectId,
    /// The type that the referring object states. A tip may have any type.
    kind: Option<Kind>,
}

struct Walk<'a> {
    hash: HashKind,
    packs: Vec<Pack<'a>>,
    decoder: Decoder,
    pending: Vec<Link>,
    visited: HashMap<ObjectId, Kind>,
    /// The target of each visited tag.
    tags: HashMap<ObjectId, ObjectId>,
}

impl<'a> Walk<'a> {
    fn run(mut self, tips: &[String]) -> Result<PeeledTags, Declined> {
        let mut peeled = PeeledTags::new();
        for tip in tips {
            let id = parse_id(tip.as_bytes(), self.hash)?;
            self.pending.push(Link { id, kind: None });
            while let Some(link) = self.pending.pop() {
                let known = self.visited.get(&link.id).copied();
                let kind = known.map_or_else(|| self.visit(link.id), Ok)?;
                if link.kind.is_some_and(|expected| expected != kind) {
                    return Err(Declined::unreadable(format!(
                        "object {} has the wrong type",
                        link.id
                    )));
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
                let (pack, offset) = self.locate(target)?;
                self.decoder.read(pack, offset)?.verified(target, self.hash)?;
            }
        }
        Ok(peeled)
    }

    /// Queues the objects that `id` refers to, and returns its type.
    fn visit(&mut self, id: ObjectId) -> Result<Kind, Declined> {
        let (pack, offset) = self.locate(id)?;
        let kind = pack.kind(offset, &mut self.decoder.budget)?;
        self.visited.insert(id, kind);
        if kind == Kind::Blob {
            return Ok(kind);
        }

        let object = self.decoder.read(pack, offset)?.verified(id, self.hash)?;
        let hash = self.hash.gix();
        match kind {
            Kind::Commit => {
                let commit =
                    CommitRef::from_bytes(&object.data, hash).map_err(Declined::unreadable)?;
                self.pending.extend(commit.parents().map(|id| Link { id, kind: Some(kind) }));
                self.pending.push(Link { id: commit.tree(), kind: Some(Kind::Tree) });
            }
            Kind::Tag => {
                let tag = TagRef::from_bytes(&object.data, hash).map_err(Declined::unreadable)?;
                self.tags.insert(id, tag.target());
                self.pending.push(Link { id: tag.target(), kind: Some(tag.target_kind) });
            }
            Kind::Tree => queue_tree_entries(&object.data, hash, &mut self.pending)?,
            Kind::Blob => {}
        }
        Ok(kind)
    }

    /// Returns the first pack that has an object, and its offset there.
    fn locate(&mut self, id: ObjectId) -> Result<(Pack<'a>, usize), Declined> {
        for pack in &self.packs {
            if let Some(offset) = pack.index.find(&id, &mut self.decoder.budget)? {
                return Ok((*pack, offset));
            }
        }
        Err(Declined::Missing(id.to_string()))
    }
}

fn queue_tree_entries(
    tree: &[u8],
    hash: gix_hash::Kind,
    pending: &mut Vec<Link>,
) -> Result<(), Declined> {
    for entry in TreeRefIter::from_bytes(tree, hash) {
        let entry = entry.map_err(Declined::unreadable)?;
        if entry.filename.is_empty() {
            return Err(Declined::unreadable("a tree entry has no name"));
        }
        let kind = match entry.mode.value() {
            0o040_000 => Kind::Tree,
            0o100_644 | 0o100_664 | 0o100_755 | 0o120_000 => Kind::Blob,
            // A submodule's commit is in another repository.
            0o160_000 => continue,
            mode => return Err(Declined::unreadable(format!("a tree entry has mode {mode:o}"))),
        };
        pending.push(Link { id: entry.oid.to_owned(), kind: Some(kind) });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
