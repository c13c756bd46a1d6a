//! Collects the objects that commits reach.
//!
//! A commit adds only what differs from its parents, so the cost follows the size of its change.
//! That is complete because each parent was added before, or belongs to the client.

use std::collections::BTreeSet;

use foldhash::{HashMap, HashSet};
use gix_hash::ObjectId;
use gix_object::Kind;

use super::history::History;
use crate::bitmap::Bits;
use crate::checksum::Checksum;
use crate::object::{Mode, TreeEntry, parse_tree};
use crate::store::MAIN_PACK;
use crate::{Declined, HashKind, require};

/// Bounds the stack.
const MAX_TREE_DEPTH: usize = 256;
/// Each parent multiplies the work, and only saves bytes.
const MAX_COMPARED_PARENTS: usize = 16;

/// A walk of up to so many commits is not worth remembering.
const CHEAP_WALK: usize = 8;

#[derive(Default)]
pub(super) struct Reach {
    /// Entries of the main pack. Unless this is empty, no listed object is in that pack.
    pub(super) bits: Bits,
    /// The other objects, in the order in which they were found.
    pub(super) order: Vec<ObjectId>,
    /// The same, each with what its path had in the parent commit.
    pub(super) listed: HashMap<ObjectId, Option<ObjectId>>,
    /// Objects that were met in a parent, or subtracted. The client has those that are not sent.
    pub(super) older: HashSet<ObjectId>,
    commits: HashSet<ObjectId>,
    /// The commits that were compared with without being added.
    edges: Vec<ObjectId>,
    omits_blobs: bool,
}

impl Reach {
    pub(super) fn new(omits_blobs: bool) -> Self {
        Self { omits_blobs, ..Self::default() }
    }

    pub(super) fn contains(
        &self,
        history: &mut History<'_>,
        id: ObjectId,
    ) -> Result<bool, Declined> {
        let is_set = |rank| self.bits.contains(rank);
        Ok(self.listed.contains_key(&id) || self.rank(history, id)?.is_some_and(is_set))
    }

    /// Returns the bit that stands for an object, if bits are in use.
    fn rank(&self, history: &mut History<'_>, id: ObjectId) -> Result<Option<usize>, Declined> {
        if self.bits.is_empty() { Ok(None) } else { history.reader.main_rank(id) }
    }

    /// Returns `false` if the object was already there.
    fn insert(
        &mut self,
        history: &mut History<'_>,
        id: ObjectId,
        previous: Option<ObjectId>,
    ) -> Result<bool, Declined> {
        if self.listed.contains_key(&id) || self.older.contains(&id) {
            return Ok(false);
        }
        match self.rank(history, id)? {
            Some(rank) if self.bits.contains(rank) => return Ok(false),
            Some(rank) => self.bits.insert(rank),
            None => {
                self.order.push(id);
                self.listed.insert(id, previous);
            }
        }
        Ok(true)
    }

    /// Adds everything that `tips` reach, to an empty set.
    pub(super) fn add_history(
        &mut self,
        history: &mut History<'_>,
        tips: &[ObjectId],
    ) -> Result<(), Declined> {
        if tips.is_empty() || !history.has_bitmaps() {
            let commits = history.parents_first(tips, |_, _| Ok(true))?;
            return self.add_commits(history, &commits, None);
        }
        // The main pack has everything that its commits reach.
        let mut packed = Vec::new();
        let newer = history.parents_first(tips, |history, id| {
            let is_packed = history.reader.main_position(id)?.is_some();
            packed.extend(is_packed.then_some(id));
            Ok(!is_packed)
        })?;
        let key = self.cache_key(history, &packed)?;
        if let Some(bits) = history.cache.0.get(&key) {
            self.bits = bits.clone();
        } else if self.add_packed_history(history, &packed)? > CHEAP_WALK && self.order.is_empty() {
            history.cache.0.insert(key, self.bits.clone());
        }
        self.add_commits(history, &newer, None)
    }

    fn cache_key(&self, history: &mut History<'_>, tips: &[ObjectId]) -> Result<Vec<u8>, Declined> {
        let mut key = Checksum::new(HashKind::Sha256);
        key.update(history.bitmaps()?.checksum(history.reader.hash));
        key.update(&[u8::from(self.omits_blobs)]);
        for tip in tips.iter().collect::<BTreeSet<_>>() {
            key.update(tip.as_slice());
        }
        Ok(key.finish())
    }

    /// Sets the bits of what commits of the main pack reach. Returns how many had to be walked.
    fn add_packed_history(
        &mut self,
        history: &mut History<'_>,
        tips: &[ObjectId],
    ) -> Result<usize, Declined> {
        let bitmaps = history.bitmaps()?;
        self.bits = bitmaps.nothing();
        let mut needs_walk = |history: &mut History<'_>, id| {
            if self.contains(history, id)? {
                return Ok(false);
            }
            let position = history.reader.main_position(id)?;
            let Some(position) = position.filter(|position| bitmaps.has_commit(*position)) else {
                return Ok(true);
            };
            self.bits.add(&bitmaps.reached_from(position)?);
            Ok(false)
        };
        // The bitmaps of some tips save the walks from others.
        for tip in tips {
            needs_walk(history, *tip)?;
        }
        let commits = history.parents_first(tips, needs_walk)?;
        self.add_commits(history, &commits, None)?;
        if self.omits_blobs {
            self.bits.subtract(&bitmaps.blobs()?);
        }
        Ok(commits.len())
    }

    /// Returns the rank below which every delta that is sent has its base sent too. Git writes a
    /// base before its deltas, and both have the same type.
    pub(super) fn closed_ranks(&self, history: &mut History<'_>) -> Result<usize, Declined> {
        let is_filtered = self.omits_blobs && !self.bits.is_empty();
        let omitted = if is_filtered { history.bitmaps()?.blobs()? } else { Bits::default() };
        Ok(self.bits.first_agreement(&omitted))
    }

    /// Adds commits, of which each follows its parents unless the client has those. One without
    /// parents is compared with `common`, which the client has.
    pub(super) fn add_commits(
        &mut self,
        history: &mut History<'_>,
        commits: &[ObjectId],
        common: Option<ObjectId>,
    ) -> Result<(), Declined> {
        for id in commits {
            if !self.insert(history, *id, None)? {
                continue;
            }
            self.commits.insert(*id);
            let links = history.links(*id)?;
            let parents = if links.parents.is_empty() { common.as_slice() } else { &links.parents };
            let mut trees = Vec::new();
            for parent in parents.iter().take(MAX_COMPARED_PARENTS) {
                trees.push(history.links(*parent)?.tree);
                if !self.commits.contains(parent) {
                    self.edges.push(*parent);
                }
            }
            self.add_tree(history, links.tree, &trees, 0)?;
        }
        Ok(())
    }

    /// Adds the trees of the client's commits on which those of `sent` build.
    pub(super) fn add_edges(
        &mut self,
        history: &mut History<'_>,
        sent: &Self,
    ) -> Result<(), Declined> {
        let mut previous = None;
        for edge in &sent.edges {
            let tree = history.links(*edge)?.tree;
            self.add_tree(history, tree, previous.as_slice(), 0)?;
            previous = Some(tree);
        }
        Ok(())
    }

    /// Adds a tree with its contents, or a blob or tag by itself.
    pub(super) fn add_content(
        &mut self,
        history: &mut History<'_>,
        id: ObjectId,
        kind: Kind,
    ) -> Result<(), Declined> {
        match kind {
            Kind::Tree => self.add_tree(history, id, &[], 0),
            _ => self.insert(history, id, None).map(drop),
        }
    }

    /// Adds what a tree has beyond the `previous` ones at its path.
    fn add_tree(
        &mut self,
        history: &mut History<'_>,
        id: ObjectId,
        previous: &[ObjectId],
        depth: usize,
    ) -> Result<(), Declined> {
        self.older.extend(previous);
        if !self.insert(history, id, previous.first().copied())? {
            return Ok(());
        }
        if depth == MAX_TREE_DEPTH {
            return Err(Declined::Limit("the depth of trees"));
        }
        let hash = history.reader.hash;
        let mut read = |id: &ObjectId| {
            let tree = history.reader.read(*id)?;
            require(tree.kind == Kind::Tree, "a link to an object of the wrong type")?;
            Ok(tree.data)
        };
        let tree = read(&id)?;
        let old_trees = previous.iter().map(read).collect::<Result<Vec<_>, Declined>>()?;
        let mut old_entries = Vec::new();
        for old in &old_trees {
            old_entries.push(parse_tree(old, hash)?.into_iter().peekable());
        }

        let mut versions = Vec::new();
        for entry in parse_tree(&tree, hash)? {
            let is_tree = entry.mode == Mode::Directory;
            if entry.mode == Mode::Submodule || (self.omits_blobs && !is_tree) {
                continue;
            }
            versions.clear();
            for olds in &mut old_entries {
                let is_same = |old: &TreeEntry<'_>| {
                    old.name == entry.name
                        && old.mode != Mode::Submodule
                        && (old.mode == Mode::Directory) == is_tree
                };
                while olds
                    .next_if(|old| !is_same(old) && sort_key(old).lt(sort_key(&entry)))
                    .is_some()
                {}
                versions.extend(olds.next_if(is_same).map(|old| old.id.to_owned()));
            }
            let id = entry.id.to_owned();
            if versions.contains(&id) {
                continue;
            }
            if is_tree {
                self.add_tree(history, id, &versions, depth + 1)?;
            } else {
                self.older.extend(&versions);
                self.insert(history, id, versions.first().copied())?;
            }
        }
        Ok(())
    }

    /// Whether the client may have some of the objects. One that a commit introduces is usually
    /// stored with that commit, outside the main pack.
    pub(super) fn has_older_objects(&self, history: &mut History<'_>) -> Result<bool, Declined> {
        let mut packs = HashSet::default();
        for id in &self.order {
            match history.reader.locate(*id)?.map(|place| place.pack) {
                None | Some(MAIN_PACK) => return Ok(true),
                Some(pack) if self.commits.contains(id) => drop(packs.insert(pack)),
                Some(pack) if !packs.contains(&pack) => return Ok(true),
                Some(_) => {}
            }
        }
        Ok(false)
    }

    /// Removes what the client has.
    pub(super) fn subtract(
        &mut self,
        history: &mut History<'_>,
        had: &Self,
    ) -> Result<(), Declined> {
        self.bits.subtract(&had.bits);
        let mut had_bits = Bits::default();
        for id in &had.order {
            self.rank(history, *id)?.into_iter().for_each(|rank| had_bits.insert(rank));
        }
        self.bits.subtract(&had_bits);
        for id in std::mem::take(&mut self.order) {
            if had.contains(history, id)? {
                self.listed.remove(&id);
                self.older.insert(id);
            } else {
                self.order.push(id);
            }
        }
        Ok(())
    }
}

/// Git sorts a directory as if its name ended with a slash.
fn sort_key<'a>(entry: &TreeEntry<'a>) -> impl Iterator<Item = u8> + 'a {
    entry.name.iter().copied().chain((entry.mode == Mode::Directory).then_some(b'/'))
}
