//! Checks the objects of a push, and that everything reachable from its new values is present.
//!
//! The walk first follows tags and commits down to the *boundary*: stored commits that the tips
//! reach. It then follows trees, beside the boundary's trees at the same path, and stops at those
//! and at their subtrees. Any other stored object is walked like a pushed one, because it may be
//! left over from an incomplete push. Like git, the walk looks up the type of every link.
//!
//! Git cannot clone or repack a tree that is nested too deeply. A tree is therefore walked again
//! wherever it lies deeper than before, even if the boundary reaches it.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use gix_hash::ObjectId;
use gix_object::Kind;

use super::Push;
use super::ancestors::Ancestors;
use super::unpack::{MAX_OBJECTS, Objects};
use crate::decode::Object;
use crate::fsck::{self, SpecialFile};
use crate::object::{Commit, Mode, Tag, parse_id, parse_tree};
use crate::store::StoreReader;
use crate::{Declined, require};

/// Visits to objects, pushed or stored.
const MAX_VISITS: usize = MAX_OBJECTS + 500;
/// Trees above a tree. Git's `core.maxTreeDepth` is between 512 and 2,048 by default.
const MAX_TREE_DEPTH: usize = 256;
/// Commits of the boundary whose trees are compared.
const MAX_COMPARED: usize = 16;

/// The subtrees of a tree, by name.
type Subtrees = Rc<HashMap<Vec<u8>, ObjectId>>;

struct Walk<'r, 's> {
    reader: &'r mut StoreReader<'s>,
    pushed: &'r Objects,
    ancestors: Ancestors,
    /// The type of each object to which a link was found.
    kinds: HashMap<ObjectId, Kind>,
    /// The greatest depth at which each object was visited. Only a subtree's is not zero.
    walked: HashMap<ObjectId, usize>,
    visits: usize,
    /// Trees that the boundary reaches, with a depth at which it does.
    connected: HashMap<ObjectId, usize>,
    /// Those of them that were read.
    compared: HashMap<ObjectId, Subtrees>,
    checked_files: HashSet<(SpecialFile, ObjectId)>,
}

/// The root trees that the walk of tags and commits has found.
#[derive(Default)]
struct Roots {
    new: Vec<ObjectId>,
    boundary: Vec<ObjectId>,
}

pub(super) fn check(
    reader: &mut StoreReader<'_>,
    push: &Push,
    pushed: &Objects,
) -> Result<(), Declined> {
    let mut walk = Walk {
        ancestors: Ancestors::new(reader, push)?,
        reader,
        pushed,
        kinds: HashMap::new(),
        walked: HashMap::new(),
        visits: 0,
        connected: HashMap::new(),
        compared: HashMap::new(),
        checked_files: HashSet::new(),
    };
    let mut values = Vec::new();
    for update in &push.updates {
        let id = parse_id(update.new.as_bytes(), walk.reader.hash)?;
        let kind = walk.kind(id)?;
        require(!update.is_branch || kind == Kind::Commit, "a branch that is not at a commit")?;
        values.push(id);
    }
    let roots = walk.walk_history(values)?;
    walk.walk_trees(roots)?;

    // Git also checks objects that nothing refers to, which this walk has not seen.
    let was_seen = |(id, object): (&ObjectId, &Object)| match object.kind {
        Kind::Blob => walk.kinds.contains_key(id),
        _ => walk.walked.contains_key(id),
    };
    require(pushed.iter().all(was_seen), "an object that no new value reaches")
}

impl Walk<'_, '_> {
    fn walk_history(&mut self, mut pending: Vec<ObjectId>) -> Result<Roots, Declined> {
        let mut roots = Roots::default();
        while let Some(id) = pending.pop() {
            if self.kind(id)? == Kind::Tree {
                roots.new.push(id);
                continue;
            }
            // This also reads a blob that a ref or tag names, as git does.
            let Some(object) = self.visit(id, 0)? else { continue };
            let is_pushed = self.pushed.contains_key(&id);
            if object.kind == Kind::Commit {
                let commit = Commit::parse(&object.data, self.reader.hash)?;
                if is_pushed {
                    fsck::check_commit(&commit)?;
                } else if self.ancestors.search(self.reader, id, commit.time())? {
                    roots.boundary.push(commit.tree);
                    continue;
                }
                self.expect(commit.tree, Kind::Tree)?;
                roots.new.push(commit.tree);
                for parent in commit.parents {
                    self.expect(parent, Kind::Commit)?;
                    pending.push(parent);
                }
            } else if object.kind == Kind::Tag && (is_pushed || !self.ancestors.contains(id)) {
                let tag = Tag::parse(&object.data, self.reader.hash)?;
                if is_pushed {
                    fsck::check_tag(&tag)?;
                }
                self.expect(tag.target, tag.target_kind)?;
                pending.push(tag.target);
            }
        }
        Ok(roots)
    }

    fn walk_trees(&mut self, mut roots: Roots) -> Result<(), Declined> {
        self.connected.extend(roots.boundary.iter().map(|id| (*id, 0)));
        roots.boundary.truncate(MAX_COMPARED);
        // Each tree comes with its depth and the boundary's trees at the same path.
        let mut pending: Vec<_> =
            roots.new.iter().map(|id| (*id, 0, roots.boundary.clone())).collect();
        while let Some((id, depth, counterparts)) = pending.pop() {
            let is_pushed = self.pushed.contains_key(&id);
            if !is_pushed && self.connected.get(&id).is_some_and(|known| depth <= *known) {
                continue;
            }
            let Some(tree) = self.visit(id, depth)? else { continue };
            let entries = parse_tree(&tree.data, self.reader.hash)?;
            if is_pushed {
                fsck::check_tree(&entries)?;
            }
            let mut compared = Vec::new();
            if entries.iter().any(|entry| entry.mode == Mode::Directory) {
                for counterpart in counterparts {
                    compared.push(self.compare(counterpart, depth)?);
                }
            }

            for entry in entries {
                let id = entry.id.to_owned();
                match entry.mode {
                    Mode::File | Mode::Symlink => self.expect(id, Kind::Blob)?,
                    Mode::Directory => {
                        self.expect(id, Kind::Tree)?;
                        let same_path = compared.iter().filter_map(|tree| tree.get(entry.name));
                        pending.push((id, depth + 1, same_path.copied().collect()));
                    }
                    Mode::Submodule => {}
                }
                if is_pushed
                    && let Some(file) = SpecialFile::named(entry.name)
                    && self.checked_files.insert((file, id))
                {
                    file.check(&self.read(id)?.data)?;
                }
            }
        }
        Ok(())
    }

    /// Reads a tree that the boundary reaches, and records that it reaches the subtrees too.
    fn compare(&mut self, id: ObjectId, depth: usize) -> Result<Subtrees, Declined> {
        if let Some(subtrees) = self.compared.get(&id) {
            return Ok(Rc::clone(subtrees));
        }
        let tree = self.reader.read(id)?;
        require(tree.kind == Kind::Tree, "a link to an object of the wrong type")?;
        let entries = parse_tree(&tree.data, self.reader.hash)?;
        let directories = entries.iter().filter(|entry| entry.mode == Mode::Directory);
        let subtrees: Subtrees =
            Rc::new(directories.map(|entry| (entry.name.to_vec(), entry.id.to_owned())).collect());
        for subtree in subtrees.values() {
            let known = self.connected.entry(*subtree).or_default();
            *known = (*known).max(depth + 1);
        }
        self.compared.insert(id, Rc::clone(&subtrees));
        Ok(subtrees)
    }

    /// Reads an object, unless it was visited before at this depth or a greater one.
    fn visit(&mut self, id: ObjectId, depth: usize) -> Result<Option<Object>, Declined> {
        if self.walked.get(&id).is_some_and(|known| depth <= *known) {
            return Ok(None);
        }
        if depth > MAX_TREE_DEPTH {
            return Err(Declined::Limit("tree depth"));
        }
        self.visits += 1;
        if self.visits > MAX_VISITS {
            return Err(Declined::Limit("walked objects"));
        }
        let object = self.read(id)?;
        if self.walked.insert(id, depth).is_some() {
            self.reader.decoder.budget.charge(object.data.len() as u64)?;
        }
        Ok(Some(object))
    }

    fn read(&mut self, id: ObjectId) -> Result<Object, Declined> {
        self.pushed.get(&id).cloned().map_or_else(|| self.reader.read(id), Ok)
    }

    fn expect(&mut self, id: ObjectId, kind: Kind) -> Result<(), Declined> {
        require(self.kind(id)? == kind, "a link to an object of the wrong type")
    }

    fn kind(&mut self, id: ObjectId) -> Result<Kind, Declined> {
        if let Some(kind) = self.kinds.get(&id) {
            return Ok(*kind);
        }
        let kind = match self.pushed.get(&id) {
            Some(object) => object.kind,
            None => self.reader.kind(id)?,
        };
        self.kinds.insert(id, kind);
        Ok(kind)
    }
}
