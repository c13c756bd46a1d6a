//! Searches the recent history of a repository's tips, newest commit first.

use std::collections::{BinaryHeap, HashSet};

use gix_hash::ObjectId;
use gix_object::Kind;

use super::Push;
use crate::object::{Commit, parse_id};
use crate::store::StoreReader;
use crate::{Declined, require};

/// Commits that are read in addition to the tips.
const MAX_ANCESTORS: usize = 500;

pub(super) struct Ancestors {
    /// The tips, what they peel to, and the ancestors that were read.
    found: HashSet<ObjectId>,
    unread_tips: Vec<ObjectId>,
    /// The parents that are still to be read, with the time of their child.
    frontier: BinaryHeap<(u64, ObjectId)>,
    remaining: usize,
}

impl Ancestors {
    /// Reads all of [`Push::tips`], because git fails if it cannot.
    pub(super) fn new(reader: &mut StoreReader<'_>, push: &Push) -> Result<Self, Declined> {
        let hash = reader.hash;
        let parse = |tip: &String| parse_id(tip.as_bytes(), hash);
        let mut ancestors = Self {
            found: HashSet::new(),
            unread_tips: push.other_tips.iter().map(parse).collect::<Result<_, _>>()?,
            frontier: BinaryHeap::new(),
            remaining: MAX_ANCESTORS,
        };
        for tip in &push.tips {
            ancestors.add_tip(reader, parse(tip)?)?;
        }
        Ok(ancestors)
    }

    /// Whether an object is among those that the tips are so far known to reach.
    pub(super) fn contains(&self, id: ObjectId) -> bool {
        self.found.contains(&id) || self.unread_tips.contains(&id)
    }

    /// Whether the tips reach a commit that was made at `time`. May miss it, if it is old or a
    /// clock was wrong.
    pub(super) fn search(
        &mut self,
        reader: &mut StoreReader<'_>,
        commit: ObjectId,
        time: u64,
    ) -> Result<bool, Declined> {
        if self.contains(commit) {
            return Ok(true);
        }
        for tip in std::mem::take(&mut self.unread_tips) {
            self.add_tip(reader, tip)?;
        }
        while !self.contains(commit)
            && self.remaining > 0
            && let Some(&(child_time, parent)) = self.frontier.peek()
            && child_time >= time
        {
            self.frontier.pop();
            if !self.contains(parent) {
                self.remaining -= 1;
                self.add(reader, parent)?;
            }
        }
        Ok(self.contains(commit))
    }

    fn add_tip(&mut self, reader: &mut StoreReader<'_>, tip: ObjectId) -> Result<(), Declined> {
        let (target, kind) = reader.peel(tip)?;
        if kind != Kind::Commit {
            reader.read(target)?;
        } else if !self.found.contains(&target) {
            self.add(reader, target)?;
        }
        self.found.extend([tip, target]);
        Ok(())
    }

    fn add(&mut self, reader: &mut StoreReader<'_>, id: ObjectId) -> Result<(), Declined> {
        let object = reader.read(id)?;
        require(object.kind == Kind::Commit, "a link to an object of the wrong type")?;
        let commit = Commit::parse(&object.data, reader.hash)?;
        let time = commit.time();
        self.frontier.extend(commit.parents.iter().map(|parent| (time, *parent)));
        self.found.insert(id);
        Ok(())
    }
}
