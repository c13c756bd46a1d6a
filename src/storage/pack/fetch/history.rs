//! Walks commits as the client sees them: its shallow commits have no parents.

use std::collections::BinaryHeap;
use std::collections::hash_map::Entry;
use std::num::NonZero;
use std::rc::Rc;

use foldhash::{HashMap, HashSet};
use gix_hash::ObjectId;
use gix_object::Kind;

use super::ReachCache;
use crate::bitmap::Bitmaps;
use crate::object::Commit;
use crate::store::StoreReader;
use crate::{Declined, require};

pub(super) struct History<'a> {
    pub(super) reader: StoreReader<'a>,
    pub(super) cache: &'a mut ReachCache,
    commits: HashMap<ObjectId, Rc<Links>>,
    shallows: HashSet<ObjectId>,
    bitmaps: Option<Rc<Bitmaps>>,
}

pub(super) struct Links {
    pub(super) tree: ObjectId,
    pub(super) parents: Vec<ObjectId>,
    time: u64,
}

/// A commit that the search for new ones has met.
#[derive(Clone, Copy)]
struct Paint {
    is_common: bool,
    is_queued: bool,
}

impl<'a> History<'a> {
    pub(super) fn new(reader: StoreReader<'a>, cache: &'a mut ReachCache) -> Self {
        Self {
            reader,
            cache,
            commits: HashMap::default(),
            shallows: HashSet::default(),
            bitmaps: None,
        }
    }

    pub(super) fn links(&mut self, id: ObjectId) -> Result<Rc<Links>, Declined> {
        if let Some(links) = self.commits.get(&id) {
            return Ok(Rc::clone(links));
        }
        let object = self.reader.read(id)?;
        require(object.kind == Kind::Commit, "a link to an object of the wrong type")?;
        let commit = Commit::parse(&object.data, self.reader.hash)?;
        let time = commit.time();
        let parents = if self.shallows.contains(&id) { Vec::new() } else { commit.parents };
        let links = Rc::new(Links { tree: commit.tree, parents, time });
        self.commits.insert(id, Rc::clone(&links));
        Ok(links)
    }

    /// Returns those of the commits that the repository has.
    pub(super) fn existing(&mut self, ids: &[ObjectId]) -> Result<Vec<ObjectId>, Declined> {
        let mut existing = Vec::new();
        for id in ids {
            match self.links(*id) {
                Ok(_) => existing.push(*id),
                Err(Declined::Missing(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(existing)
    }

    /// Whether the bitmaps can be used. They know nothing of shallow commits.
    pub(super) fn has_bitmaps(&self) -> bool {
        self.shallows.is_empty() && self.reader.store.has_bitmaps()
    }

    pub(super) fn bitmaps(&mut self) -> Result<Rc<Bitmaps>, Declined> {
        let bitmaps = match self.bitmaps.take() {
            Some(bitmaps) => bitmaps,
            None => Rc::new(self.reader.store.open_bitmaps(&mut self.reader.decoder.budget)?),
        };
        Ok(Rc::clone(self.bitmaps.insert(bitmaps)))
    }

    /// Returns the commits that `tips` reach through those that `enter` accepts, each after its
    /// parents.
    pub(super) fn parents_first(
        &mut self,
        tips: &[ObjectId],
        mut enter: impl FnMut(&mut Self, ObjectId) -> Result<bool, Declined>,
    ) -> Result<Vec<ObjectId>, Declined> {
        enum Visit {
            Enter(ObjectId),
            Leave(ObjectId),
        }
        let mut seen = HashSet::default();
        let mut order = Vec::new();
        let mut stack: Vec<_> = tips.iter().rev().copied().map(Visit::Enter).collect();
        while let Some(visit) = stack.pop() {
            match visit {
                Visit::Leave(id) => order.push(id),
                Visit::Enter(id) if seen.insert(id) && enter(self, id)? => {
                    stack.push(Visit::Leave(id));
                    stack.extend(self.links(id)?.parents.iter().rev().copied().map(Visit::Enter));
                }
                Visit::Enter(_) => {}
            }
        }
        Ok(order)
    }

    /// Whether every want reaches a common commit or its parent, which is git's rule. An earlier
    /// end of the negotiation could send a branch that the client has yet to name.
    pub(super) fn is_ready(
        &mut self,
        wants: &[ObjectId],
        common: &[ObjectId],
    ) -> Result<bool, Declined> {
        if common.is_empty() {
            return Ok(false);
        }
        let mut reaching = HashSet::default();
        let mut oldest = u64::MAX;
        for id in common {
            let links = self.links(*id)?;
            oldest = oldest.min(links.time);
            reaching.extend(links.parents.iter().chain([id]).copied());
        }
        let wanted: HashSet<_> = wants.iter().collect();
        let is_open = |history: &mut Self, id| {
            Ok(!reaching.contains(&id)
                && (wanted.contains(&id) || history.links(id)?.time >= oldest))
        };
        for id in self.parents_first(wants, is_open)? {
            if self.links(id)?.parents.iter().any(|parent| reaching.contains(parent)) {
                reaching.insert(id);
            }
        }
        Ok(wants.iter().all(|id| reaching.contains(id)))
    }

    /// Ends the history at the client's `shallows`, and at `depth` commits from the `wants`.
    /// Returns the commits that become shallow, or `None` if there is nothing to end.
    pub(super) fn cut(
        &mut self,
        wants: &[ObjectId],
        shallows: &[ObjectId],
        depth: Option<NonZero<u32>>,
    ) -> Result<Option<Vec<ObjectId>>, Declined> {
        let old: HashSet<_> = self.existing(shallows)?.into_iter().collect();
        let mut new = Vec::new();
        if let Some(depth) = depth {
            let mut seen = HashSet::default();
            new = wants.iter().copied().filter(|id| seen.insert(*id)).collect();
            for _ in 1..depth.get() {
                if new.is_empty() {
                    break;
                }
                for id in std::mem::take(&mut new) {
                    if old.contains(&id) {
                        return Err(Declined::Unsupported("deepen a shallow clone"));
                    }
                    new.extend(self.links(id)?.parents.iter().filter(|id| seen.insert(**id)));
                }
            }
            new.retain(|id| !old.contains(id));
        }
        self.shallows = old.into_iter().chain(new.iter().copied()).collect();
        self.commits.retain(|id, _| !self.shallows.contains(id));
        Ok((depth.is_some() || !self.shallows.is_empty()).then_some(new))
    }

    /// Returns the commits that the `wants` reach and the `common` ones do not, each after its
    /// parents, or `None` if there are more than `limit`. Wrong dates can add some common ones.
    pub(super) fn new_commits(
        &mut self,
        wants: &[ObjectId],
        common: &[ObjectId],
        limit: usize,
    ) -> Result<Option<Vec<ObjectId>>, Declined> {
        let mut paints = HashMap::<ObjectId, Paint>::default();
        // The newest commit comes first, and a common one before a new one of the same second.
        let mut queue = BinaryHeap::new();
        let mut queued_new = 0_usize;
        let mut walked = 0;
        let mut met: Vec<_> = common.iter().map(|id| (*id, true)).collect();
        met.extend(wants.iter().map(|id| (*id, false)));
        loop {
            for (id, is_common) in met.drain(..) {
                let paint = Paint { is_common, is_queued: true };
                match paints.entry(id) {
                    Entry::Vacant(entry) => {
                        entry.insert(paint);
                        queued_new += usize::from(!is_common);
                    }
                    Entry::Occupied(mut entry) if is_common && !entry.get().is_common => {
                        queued_new -= usize::from(entry.insert(paint).is_queued);
                    }
                    Entry::Occupied(_) => continue,
                }
                queue.push((self.links(id)?.time, is_common, id));
            }
            let Some((_, is_common, id)) = queue.pop().filter(|_| queued_new > 0) else { break };
            let Some(paint) = paints.get_mut(&id).filter(|paint| paint.is_common == is_common)
            else {
                continue;
            };
            paint.is_queued = false;
            queued_new -= usize::from(!is_common);
            walked += usize::from(!is_common);
            if walked > limit {
                return Ok(None);
            }
            met.extend(self.links(id)?.parents.iter().map(|parent| (*parent, is_common)));
        }
        let is_new = |_: &mut Self, id| Ok(paints.get(&id).is_some_and(|paint| !paint.is_common));
        self.parents_first(wants, is_new).map(Some)
    }
}
