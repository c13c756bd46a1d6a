//! Decides in which form each object is sent, and puts every base before its deltas.
//!
//! A stored delta is copied if its base is sent or the client has it. Otherwise the object is
//! recoded, against a relative if there is one.

use foldhash::HashMap;
use gix_hash::ObjectId;

use super::history::History;
use super::reach::Reach;
use super::{Base, PackPlan, Recipe, Run, Step};
use crate::Declined;
use crate::decode::{Entry, MAX_DELTA_DEPTH};
use crate::store::{MAIN_PACK, Place, StoredEntry};

/// Limits of what is recoded for one response. Git's search for deltas does more for the effort.
const MAX_RECIPES: usize = 20_000;
const MAX_INFLATED_BYTES: u64 = 128 << 20;
/// Bounds the search for an earlier version of a path.
const MAX_SKIPPED_VERSIONS: usize = 16;
/// The plan of so many fits in one message.
const MAX_OBJECTS: usize = 2_000_000;
/// The sizes of whole objects for which a delta is tried.
const DELTA_SIZES: std::ops::Range<u64> = 50..16 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Source {
    Packed(Place),
    Loose(ObjectId),
}

/// An entry of the response.
#[derive(Clone, Copy)]
struct Written {
    step: usize,
    /// The length of its chain of deltas.
    depth: usize,
}

/// A base that a delta may use.
#[derive(Clone, Copy)]
enum Link {
    Sent(Written),
    Client(ObjectId),
}

struct Planner<'a, 'b> {
    history: &'a mut History<'b>,
    sent: &'a Reach,
    /// `None` unless the pack may be thin.
    had: Option<&'a Reach>,
    /// The listed objects of `sent`.
    listed: HashMap<Source, ObjectId>,
    /// `None` while an entry waits for its base, which may in turn be a delta of that entry.
    written: HashMap<Source, Option<Written>>,
    waiting: usize,
    runs: Vec<Run>,
    run_entries: Vec<u8>,
    /// The offsets of those entries.
    run_offsets: Vec<usize>,
    /// The last object that was recoded, by the start of its stored chain of deltas.
    siblings: HashMap<Place, ObjectId>,
    is_read: Vec<bool>,
    steps: Vec<u8>,
    step_count: usize,
    recipes: Vec<Recipe>,
    stored_bytes: u64,
    recoded_bytes: u64,
}

pub(super) fn plan(
    history: &mut History<'_>,
    sent: &Reach,
    had: Option<&Reach>,
) -> Result<PackPlan, Declined> {
    let store = history.reader.store;
    let mut planner = Planner {
        history,
        sent,
        had,
        listed: HashMap::default(),
        written: HashMap::default(),
        waiting: 0,
        runs: Vec::new(),
        run_entries: Vec::new(),
        run_offsets: Vec::new(),
        siblings: HashMap::default(),
        is_read: vec![false; store.pack_names().count()],
        steps: Vec::new(),
        step_count: 0,
        recipes: Vec::new(),
        stored_bytes: 0,
        recoded_bytes: 0,
    };
    let sources = sent.order.iter().map(|id| planner.source(*id)).collect::<Result<Vec<_>, _>>()?;
    planner.listed = sources.iter().copied().zip(sent.order.iter().copied()).collect();
    planner.write_bits()?;
    for source in sources {
        planner.write(source, None)?;
    }

    let names = store.pack_names().zip(planner.is_read);
    Ok(PackPlan {
        packs: names.map(|(name, is_read)| name.filter(|_| is_read).map(str::to_owned)).collect(),
        objects: u32::try_from(planner.step_count).map_err(Declined::unreadable)?,
        runs: planner.runs,
        run_entries: planner.run_entries.into(),
        steps: planner.steps.into(),
        recipes: planner.recipes,
        stored_bytes: planner.stored_bytes,
    })
}

impl Planner<'_, '_> {
    fn source(&mut self, id: ObjectId) -> Result<Source, Declined> {
        Ok(self.history.reader.locate(id)?.map_or(Source::Loose(id), Source::Packed))
    }

    fn write_bits(&mut self) -> Result<(), Declined> {
        let sent = self.sent;
        let closed_ranks = sent.closed_ranks(self.history)?;
        for rank in sent.bits.iter() {
            let stored = self.history.reader.stored_entry(MAIN_PACK, rank)?;
            if rank < closed_ranks {
                self.extend_runs(stored)?;
            } else {
                let place = Place { pack: MAIN_PACK, offset: stored.offset };
                self.write(Source::Packed(place), Some(rank))?;
            }
        }
        Ok(())
    }

    /// Adds an entry without touching the pack, which may be large and not in memory.
    fn extend_runs(&mut self, stored: StoredEntry) -> Result<(), Declined> {
        let StoredEntry { offset, len, crc, .. } = stored;
        match self.runs.last_mut() {
            Some(run) if run.end == offset => run.end += len,
            Some(run) if run.end > offset => return Err(Declined::Unusual("entries out of order")),
            _ => self.runs.push(Run { start: offset, end: offset + len }),
        }
        let len = u32::try_from(len).map_err(|_| Declined::Limit("the size of an entry"))?;
        self.run_entries.extend([len.to_be_bytes(), crc].as_flattened());
        self.run_offsets.push(offset);
        self.count(Some(stored))
    }

    /// Adds an object unless it is already there. Returns `None` if it is waiting for its base.
    fn write(&mut self, source: Source, rank: Option<usize>) -> Result<Option<Written>, Declined> {
        if let Some(written) = self.written.get(&source) {
            return Ok(*written);
        }
        if let Source::Packed(Place { pack: MAIN_PACK, offset }) = source
            && let Ok(step) = self.run_offsets.binary_search(&offset)
        {
            return Ok(Some(Written { step, depth: 0 }));
        }
        if self.waiting > MAX_DELTA_DEPTH {
            return Err(Declined::Limit("delta depth"));
        }
        self.written.insert(source, None);
        self.waiting += 1;
        let (copied, link) = self.choose(source)?;
        self.waiting -= 1;

        let reader = &mut self.history.reader;
        let stored = copied.map(|place| {
            let rank = rank.map_or_else(|| reader.rank(place), Ok)?;
            reader.stored_entry(place.pack, rank)
        });
        let step = self.step_count;
        let (base, depth) = match link {
            None => (None, 0),
            Some(Link::Sent(base)) => (Some(Base::Earlier(step - base.step)), base.depth + 1),
            Some(Link::Client(id)) => (Some(Base::Client(id)), 1),
        };
        self.push(&Step { stored: stored.transpose()?, base })?;
        self.written.insert(source, Some(Written { step, depth }));
        Ok(Some(Written { step, depth }))
    }

    fn push(&mut self, step: &Step) -> Result<(), Declined> {
        let steps = std::mem::take(&mut self.steps);
        self.steps = postcard::to_extend(step, steps).map_err(Declined::unreadable)?;
        self.count(step.stored)
    }

    fn count(&mut self, stored: Option<StoredEntry>) -> Result<(), Declined> {
        if let Some(stored) = stored {
            self.is_read[stored.pack] = true;
            self.stored_bytes += stored.len as u64;
        }
        self.step_count += 1;
        if self.step_count > MAX_OBJECTS { Err(Declined::Limit("objects")) } else { Ok(()) }
    }

    /// Returns the entry to copy, if any, and the object's base.
    fn choose(&mut self, source: Source) -> Result<(Option<Place>, Option<Link>), Declined> {
        let place = match source {
            Source::Packed(place) => place,
            Source::Loose(id) => {
                let base = self.link_if_any(self.previous(id))?;
                return self.recode(id, base);
            }
        };
        let entry = self.history.reader.entry(place)?;
        if entry.header.is_delta() {
            let base = self.history.reader.base(place.pack, &entry)?;
            if let Some(link) = self.link_at(Place { offset: base.offset, ..place })? {
                return Ok((Some(place), Some(link)));
            }
            let id = self.id_at(place)?;
            let mut relative = self.link_if_any(self.previous(id))?;
            if relative.is_none() {
                let id = self.find_relative(id, place, base)?;
                relative = self.link_if_any(id)?;
            }
            return self.recode(id, relative);
        }

        let listed = self.listed.get(&source).copied();
        let Some(id) = listed.filter(|_| DELTA_SIZES.contains(&entry.size)) else {
            return Ok((Some(place), None));
        };
        // Like git, assume that whoever wrote a pack has compared its objects with each other.
        let mut version = id;
        for _ in 0..MAX_SKIPPED_VERSIONS {
            let Some(previous) = self.previous(version) else { break };
            version = previous;
            let is_neighbour = self.sent.listed.contains_key(&version)
                && matches!(self.source(version)?, Source::Packed(other) if other.pack == place.pack);
            if !is_neighbour && let Some(link) = self.link(version)? {
                return self.recode(id, Some((version, link)));
            }
        }
        Ok((Some(place), None))
    }

    fn previous(&self, id: ObjectId) -> Option<ObjectId> {
        self.sent.listed.get(&id).copied().flatten()
    }

    fn id_at(&mut self, place: Place) -> Result<ObjectId, Declined> {
        let listed = self.listed.get(&Source::Packed(place)).copied();
        listed.map_or_else(|| self.history.reader.id_at(place), Ok)
    }

    fn is_sent_from(&mut self, place: Place) -> Result<bool, Declined> {
        let source = Source::Packed(place);
        if self.written.contains_key(&source) || self.listed.contains_key(&source) {
            return Ok(true);
        }
        let has_bit = place.pack == MAIN_PACK && !self.sent.bits.is_empty();
        Ok(has_bit && self.sent.bits.contains(self.history.reader.rank(place)?))
    }

    /// Returns the nearest object in the stored chain of deltas that is sent, or else another one
    /// whose chain has the same start.
    fn find_relative(
        &mut self,
        id: ObjectId,
        mut place: Place,
        mut entry: Entry,
    ) -> Result<Option<ObjectId>, Declined> {
        for _ in 0..MAX_DELTA_DEPTH {
            place.offset = entry.offset;
            if self.is_sent_from(place)? {
                return self.id_at(place).map(Some);
            }
            if !entry.header.is_delta() {
                return Ok(self.siblings.insert(place, id));
            }
            entry = self.history.reader.base(place.pack, &entry)?;
        }
        Err(Declined::Limit("delta depth"))
    }

    fn link_at(&mut self, place: Place) -> Result<Option<Link>, Declined> {
        if self.is_sent_from(place)? {
            return self.link_to_sent(Source::Packed(place));
        }
        // Objects are taken from the main pack if it has them. Other packs repeat their bases.
        if place.pack == MAIN_PACK && self.had.is_none() {
            return Ok(None);
        }
        let id = self.history.reader.id_at(place)?;
        self.link(id)
    }

    fn link_if_any(&mut self, id: Option<ObjectId>) -> Result<Option<(ObjectId, Link)>, Declined> {
        let Some(id) = id else { return Ok(None) };
        Ok(self.link(id)?.map(|link| (id, link)))
    }

    fn link(&mut self, id: ObjectId) -> Result<Option<Link>, Declined> {
        if self.sent.contains(self.history, id)? {
            let source = self.source(id)?;
            return self.link_to_sent(source);
        }
        let Some(had) = self.had else { return Ok(None) };
        if !self.sent.older.contains(&id) && !had.listed.contains_key(&id) {
            if !had.contains(self.history, id)? {
                return Ok(None);
            }
            // Only the index says that the client's object has this ID.
            self.history.reader.store.verify_main_index()?;
        }
        Ok(Some(Link::Client(id)))
    }

    fn link_to_sent(&mut self, source: Source) -> Result<Option<Link>, Declined> {
        let base = self.write(source, None)?;
        Ok(base.filter(|base| base.depth < MAX_DELTA_DEPTH).map(Link::Sent))
    }

    fn recode(
        &mut self,
        id: ObjectId,
        base: Option<(ObjectId, Link)>,
    ) -> Result<(Option<Place>, Option<Link>), Declined> {
        let (base, link) = base.unzip();
        self.recoded_bytes = self.recoded_bytes.saturating_add(self.history.reader.size(id)?);
        if self.recipes.len() == MAX_RECIPES || self.recoded_bytes > MAX_INFLATED_BYTES {
            return Err(Declined::Limit("recoded objects"));
        }
        self.recipes.push(Recipe { id, base });
        Ok((None, link))
    }
}
