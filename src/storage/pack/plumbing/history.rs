//! Short walks of history, in git's order: the newest commit first, and then the one met first.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::Write as _;
use std::rc::Rc;

use foldhash::{HashMap, HashSet};
use gix_hash::ObjectId;
use gix_object::Kind;

use crate::object::{Commit, split_once, take_header};
use crate::store::StoreReader;
use crate::{Declined, fsck, require};

/// Git walks more commits faster, with its commit-graph.
const MAX_COMMITS: usize = 1_000;

/// Which sides of a comparison reach a commit.
const BASE: u8 = 1;
const HEAD: u8 = 2;
const BOTH: u8 = BASE | HEAD;
/// Marks an ancestor of a commit that both reach.
const STALE: u8 = 4;

pub(super) struct History<'r, 's> {
    reader: &'r mut StoreReader<'s>,
    commits: HashMap<ObjectId, Rc<Loaded>>,
}

struct Loaded {
    time: u64,
    parents: Vec<ObjectId>,
    data: Rc<Vec<u8>>,
}

pub(super) struct Comparison {
    /// The commits that only the head reaches.
    pub(super) ahead: HashSet<ObjectId>,
    /// The number of those that only the base reaches.
    pub(super) behind: usize,
    pub(super) merge_bases: Vec<ObjectId>,
}

impl<'r, 's> History<'r, 's> {
    pub(super) fn new(reader: &'r mut StoreReader<'s>) -> Self {
        Self { reader, commits: HashMap::default() }
    }

    /// Declines a commit whose date or identities git might read differently.
    fn load(&mut self, id: ObjectId) -> Result<Rc<Loaded>, Declined> {
        if let Some(loaded) = self.commits.get(&id) {
            return Ok(Rc::clone(loaded));
        }
        if self.commits.len() == MAX_COMMITS {
            return Err(Declined::Limit("commits"));
        }
        let object = self.reader.read(id)?;
        require(object.kind == Kind::Commit, "an object of another type")?;
        let commit = Commit::parse(&object.data, self.reader.hash)?;
        fsck::check_commit(&commit)?;
        let data = Rc::clone(&object.data);
        let loaded = Rc::new(Loaded { time: commit.time(), parents: commit.parents, data });
        self.commits.insert(id, Rc::clone(&loaded));
        Ok(loaded)
    }

    /// Returns the first `count` commits that `head` reaches and `base` does not.
    pub(super) fn newest_first(
        &mut self,
        base: Option<ObjectId>,
        head: ObjectId,
        count: usize,
    ) -> Result<Vec<ObjectId>, Declined> {
        if count > MAX_COMMITS {
            return Err(Declined::Limit("commits"));
        }
        let ahead = base.map(|base| self.compare(base, head)).transpose()?.map(|sides| sides.ahead);
        let mut seen = HashSet::default();
        let mut queue = BinaryHeap::new();
        let mut listed = Vec::new();
        let mut met = vec![head];
        while listed.len() < count {
            for id in met.drain(..) {
                if ahead.as_ref().is_none_or(|ahead| ahead.contains(&id)) && seen.insert(id) {
                    queue.push((self.load(id)?.time, Reverse(seen.len()), id));
                }
            }
            let Some((_, _, id)) = queue.pop() else { break };
            listed.push(id);
            met.extend(&self.load(id)?.parents);
        }
        Ok(listed)
    }

    /// Dates only order this walk, so a wrong one cannot change the result.
    pub(super) fn compare(
        &mut self,
        base: ObjectId,
        head: ObjectId,
    ) -> Result<Comparison, Declined> {
        let mut marks = HashMap::<ObjectId, u8>::default();
        let mut queue = BinaryHeap::new();
        let mut met = vec![(base, BASE), (head, HEAD)];
        let mut next_check = 0;
        for step in 0_usize.. {
            for (id, mark) in met {
                let known = marks.entry(id).or_default();
                if *known | mark != *known {
                    *known |= mark;
                    queue.push((self.load(id)?.time, Reverse(step), id));
                }
            }
            let unvisited = || queue.iter().map(|(_, _, id)| id);
            if step >= next_check && unvisited().all(|id| marks[id] & BOTH == BOTH) {
                if self.are_final(&marks, &unvisited().copied().collect()) {
                    break;
                }
                next_check = step + step / 4 + 1;
            }
            let Some((_, _, id)) = queue.pop() else { break };
            let mark = marks[&id];
            let inherited = if mark == BOTH { BOTH | STALE } else { mark };
            met = self.load(id)?.parents.iter().map(|parent| (*parent, inherited)).collect();
        }
        let with = |mark| marks.iter().filter(move |(_, known)| **known == mark).map(|(id, _)| *id);
        Ok(Comparison {
            ahead: with(HEAD).collect(),
            behind: with(BASE).count(),
            merge_bases: with(BOTH).collect(),
        })
    }

    /// Whether the `unvisited` common commits are ancestors of all that only one side reaches. None
    /// of the former can then lead to one of the latter.
    fn are_final(&self, marks: &HashMap<ObjectId, u8>, unvisited: &HashSet<ObjectId>) -> bool {
        let parents = |id: &ObjectId| self.commits.get(id).map_or(&[][..], |it| &it.parents);
        let is_one_sided = |id: &ObjectId| matches!(marks.get(id), Some(&BASE | &HEAD));
        let mut oldest =
            marks.keys().filter(|id| is_one_sided(id) && !parents(id).iter().any(is_one_sided));
        oldest.all(|id| {
            let mut ancestors = HashSet::default();
            let mut pending = vec![*id];
            while let Some(id) = pending.pop() {
                pending.extend(parents(&id).iter().filter(|parent| ancestors.insert(**parent)));
            }
            unvisited.is_subset(&ancestors)
        })
    }

    /// Appends a commit in the [`COMMIT_FORMAT`](super::COMMIT_FORMAT).
    pub(super) fn print(&mut self, id: ObjectId, out: &mut Vec<u8>) -> Result<(), Declined> {
        let loaded = self.load(id)?;
        let commit = Commit::parse(&loaded.data, self.reader.hash)?;
        let parents: Vec<_> = commit.parents.iter().map(ToString::to_string).collect();
        write!(out, "{id}\0{}\0{}\0", commit.tree, parents.join(" "))?;
        for identity in [commit.author, commit.committer] {
            let fields =
                split_identity(identity).ok_or(Declined::Unusual("an unusual identity"))?;
            out.extend(fields.join(&0));
            out.push(0);
        }
        let mut rest = commit.rest;
        while let Some(header) = take_header(&mut rest, "").filter(|line| !line.is_empty()) {
            if header.starts_with(b"encoding ") {
                return Err(Declined::Unsupported("convert a commit's encoding"));
            }
        }
        out.extend_from_slice(rest);
        out.extend_from_slice(b"\0\n");
        Ok(())
    }
}

/// Returns the name, the address and the date.
fn split_identity(text: &[u8]) -> Option<[&[u8]; 3]> {
    let (mut name, rest) = split_once(text, b'<')?;
    let (email, date) = split_once(rest, b'>')?;
    while let [start @ .., b' ' | b'\t' | b'\r'] = name {
        name = start;
    }
    Some([name, email, date.strip_prefix(b" ")?])
}
