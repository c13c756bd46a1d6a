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
/// Git looks at five more commits before it believes their dates.
const EXTRA_COMMITS: usize = 8;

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

    /// Declines if it meets a commit that is older than its parent, because the dates tell when the
    /// remaining history is common.
    pub(super) fn compare(
        &mut self,
        base: ObjectId,
        head: ObjectId,
    ) -> Result<Comparison, Declined> {
        let mut marks = HashMap::<ObjectId, u8>::default();
        let mut queue = BinaryHeap::new();
        let mut met = vec![(base, BASE), (head, HEAD)];
        let mut child_time = u64::MAX;
        // The time of the oldest commit that has been queued without being stale.
        let mut oldest = u64::MAX;
        let mut extra = EXTRA_COMMITS;
        while extra > 0 {
            for (id, mark) in met {
                let time = self.load(id)?.time;
                require(time <= child_time, "a commit that is older than its parent")?;
                let known = marks.entry(id).or_default();
                if *known | mark != *known {
                    *known |= mark;
                    queue.push((time, id));
                }
                if *known & STALE == 0 {
                    oldest = oldest.min(time);
                }
            }
            let Some((time, id)) = queue.pop() else { break };
            extra -= usize::from(time < oldest);
            child_time = time;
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
