//! The packer: answers a clone or fetch with the entries that are already stored.
//!
//! [`plan`] decides which objects are sent, and in what form. [`recode`] builds the few entries
//! that cannot be copied. Both parse objects and map packs. A [`PackStream`] then follows the plan
//! at the client's pace; it maps no file, so a bad disk cannot kill its process.
//!
//! An object is sent only because a walk from the wants has reached it, or because the bitmap of a
//! commit that the walk has reached lists it. A delta never causes its base to be sent.

mod entries;
mod history;
mod reach;
mod reach_cache;
mod recode;
mod stream;
mod whole_pack;
mod window;

use std::num::NonZero;

use gix_hash::ObjectId;
use gix_object::Kind;
use serde::{Deserialize, Serialize};

pub use reach_cache::ReachCache;
pub use recode::{Recipe, recode};
pub use stream::PackStream;
pub use whole_pack::{WholePack, find_whole_pack};
pub use window::{Medium, StreamError};

use crate::Declined;
use crate::object::Tag;
use crate::store::{ObjectStore, StoreReader, StoredEntry};
use history::History;
use reach::Reach;

/// The bytes that one plan, or one batch of recipes, may decode.
const BUDGET_BYTES: u64 = 128 << 20;
/// A fetch of more commits is computed from the bitmaps, if there are any.
const MAX_WALKED_COMMITS: usize = 200;
/// A repository with more objects is cloned only with bitmaps. The walk would exceed the budget.
const MAX_WALKED_OBJECTS: usize = 30_000;

/// One round of a client's negotiation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchRequest {
    pub wants: Vec<ObjectId>,
    pub haves: Vec<ObjectId>,
    /// The commits whose parents the client lacks.
    pub shallows: Vec<ObjectId>,
    pub depth: Option<NonZero<u32>>,
    pub needs_pack: PackNeed,
    /// Whether a delta may have a base that only the client has.
    pub is_thin: bool,
    /// Whether blobs are left out unless they are wanted by name.
    pub omits_blobs: bool,
    /// The tags to add if they point into the pack, each with its final target if that is known.
    pub tags: Vec<(ObjectId, Option<ObjectId>)>,
}

/// When a round is answered with a pack.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PackNeed {
    #[default]
    Now,
    IfReady,
    Never,
}

/// The answer to a [`FetchRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub struct FetchAnswer {
    /// The haves that the repository has too.
    pub common: Vec<ObjectId>,
    /// Whether the client need not name more of them. `false` for [`PackNeed::Now`].
    pub is_ready: bool,
    /// The commits that become shallow, or `None` if the history is not cut.
    pub shallows: Option<Vec<ObjectId>>,
    pub plan: Option<PackPlan>,
}

/// How to assemble a pack.
#[derive(Debug, Serialize, Deserialize)]
pub struct PackPlan {
    /// The file names of the repository's packs, or `None` for one that is not read.
    packs: Vec<Option<String>>,
    objects: u32,
    /// The entries of the main pack that are sent first. Their bases are among them.
    runs: Vec<Run>,
    /// The length and the CRC of each of those, in four big-endian bytes each.
    run_entries: bytes::Bytes,
    /// The other entries as encoded [`Step`]s, which take a quarter of the memory of decoded ones.
    steps: bytes::Bytes,
    /// What the steps without a stored entry need, in their order.
    pub recipes: Vec<Recipe>,
    /// The size of the stored entries.
    pub stored_bytes: u64,
}

impl PackPlan {
    /// Returns the number of files that its stream keeps open.
    pub fn files(&self) -> usize {
        self.packs.iter().flatten().count()
    }

    /// Returns the memory that its stream needs, besides the results of the recipes.
    pub fn memory(&self) -> usize {
        let encoded = self.run_entries.len() + self.steps.len();
        let offsets =
            2 * self.runs.len() * size_of::<Run>() + self.objects as usize * size_of::<u64>();
        encoded + offsets + window::MAX_READ_LEN
    }
}

/// Entries that follow each other in the main pack.
#[derive(Debug, Serialize, Deserialize)]
struct Run {
    start: usize,
    end: usize,
}

/// One entry of a response.
#[derive(Debug, Serialize, Deserialize)]
struct Step {
    /// `None` for the result of the next recipe.
    stored: Option<StoredEntry>,
    /// `None` if the entry's header stays as it is.
    base: Option<Base>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Base {
    /// The entry so many steps earlier.
    Earlier(usize),
    /// An object that the client has.
    Client(ObjectId),
}

/// Answers one round of a fetch.
pub fn plan(
    store: &mut ObjectStore,
    request: &FetchRequest,
    cache: &mut ReachCache,
) -> Result<FetchAnswer, Declined> {
    store.put_main_pack_first();
    let mut history = History::new(StoreReader::with_budget(store, BUDGET_BYTES), cache);
    let wants = Wants::peel(&mut history.reader, &request.wants)?;
    let common = history.existing(&request.haves)?;
    // Whether the client has such an object takes a walk of all that it has.
    if !common.is_empty() && !wants.contents.is_empty() {
        return Err(Declined::Unsupported("negotiate a tree or blob"));
    }

    let is_ready =
        request.needs_pack != PackNeed::Now && history.is_ready(&wants.commits, &common)?;
    let shallows = history.cut(&wants.commits, &request.shallows, request.depth)?;
    let is_due = match request.needs_pack {
        PackNeed::Now => true,
        PackNeed::IfReady => is_ready,
        PackNeed::Never => false,
    };
    let plan = is_due.then(|| plan_pack(history, request, &wants, &common)).transpose()?;
    Ok(FetchAnswer { common, is_ready, shallows, plan })
}

/// The wanted objects, and those behind the wanted tags.
#[derive(Default)]
struct Wants {
    commits: Vec<ObjectId>,
    tags: Vec<ObjectId>,
    /// Trees and blobs.
    contents: Vec<(ObjectId, Kind)>,
}

impl Wants {
    fn peel(reader: &mut StoreReader<'_>, ids: &[ObjectId]) -> Result<Self, Declined> {
        let mut wants = Self::default();
        for id in ids {
            let mut id = *id;
            loop {
                match reader.kind(id)? {
                    Kind::Commit => break wants.commits.push(id),
                    kind @ (Kind::Tree | Kind::Blob) => break wants.contents.push((id, kind)),
                    Kind::Tag => wants.tags.push(id),
                }
                id = Tag::parse(&reader.read(id)?.data, reader.hash)?.target;
            }
        }
        Ok(wants)
    }
}

fn plan_pack(
    mut history: History<'_>,
    request: &FetchRequest,
    wants: &Wants,
    common: &[ObjectId],
) -> Result<PackPlan, Declined> {
    let history = &mut history;
    let has_bitmaps = history.has_bitmaps();
    let is_clone = common.is_empty() && request.depth.is_none() && !wants.commits.is_empty();
    if is_clone && !has_bitmaps && history.reader.store.packed_objects() > MAX_WALKED_OBJECTS {
        let is_shallow = history.reader.store.has_bitmaps();
        return Err(if is_shallow { Declined::Limit("a walk") } else { Declined::Unindexed });
    }

    let limit = if has_bitmaps { MAX_WALKED_COMMITS } else { usize::MAX };
    let new = if common.is_empty() {
        None
    } else {
        history.new_commits(&wants.commits, common, limit)?
    };
    let mut sent = Reach::new(request.omits_blobs);
    match &new {
        Some(commits) => sent.add_commits(history, commits, common.first().copied())?,
        None => sent.add_history(history, &wants.commits)?,
    }

    // Comparing trees does not notice that a new commit has moved or restored an old object.
    let mut had = Reach::new(request.omits_blobs);
    if !common.is_empty() && (new.is_none() || sent.has_older_objects(history)?) {
        if has_bitmaps {
            had.add_history(history, common)?;
        } else {
            had.add_edges(history, &sent)?;
        }
        sent.subtract(history, &had)?;
    }

    for (id, kind) in &wants.contents {
        sent.add_content(history, *id, *kind)?;
    }
    let mut tags = wants.tags.clone();
    let wanted: foldhash::HashSet<_> = wants.tags.iter().collect();
    for (tag, target) in request.tags.iter().filter(|(tag, _)| !wanted.contains(tag)) {
        if let Some(target) = target
            && !sent.contains(history, *target)?
        {
            continue;
        }
        // Only the tag itself is certain about its target.
        let peeled = Wants::peel(&mut history.reader, &[*tag])?;
        for target in peeled.commits.iter().chain(peeled.contents.iter().map(|(id, _)| id)) {
            if sent.contains(history, *target)? {
                tags.extend(&peeled.tags);
            }
        }
    }
    for tag in tags {
        sent.add_content(history, tag, Kind::Tag)?;
    }
    let had = (request.is_thin && !common.is_empty()).then_some(&had);
    entries::plan(history, &sent, had)
}
