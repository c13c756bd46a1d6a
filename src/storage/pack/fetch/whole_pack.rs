//! Finds out whether a clone would get every object of the main pack, so that a fork may link it.

use std::collections::BTreeSet;

use gix_hash::ObjectId;
use serde::{Deserialize, Serialize};

use super::history::History;
use super::reach::Reach;
use super::{BUDGET_BYTES, ReachCache, Wants};
use crate::Declined;
use crate::store::{ObjectStore, StoreReader};

/// A pack that holds exactly what its tips reach.
#[derive(Debug, Serialize, Deserialize)]
pub struct WholePack {
    /// The stem of its file names.
    pub name: String,
    /// Its tags, and those of its other objects that nothing else in it reaches.
    pub tips: BTreeSet<ObjectId>,
}

/// Returns the pack with bitmaps, if the `wants` reach all its objects.
pub fn find_whole_pack(
    store: &mut ObjectStore,
    wants: &[ObjectId],
    cache: &mut ReachCache,
) -> Result<Option<WholePack>, Declined> {
    store.put_main_pack_first();
    let name = store.pack_names().next().flatten().and_then(|name| name.strip_suffix(".pack"));
    let Some(name) = name.filter(|_| store.has_bitmaps()) else { return Ok(None) };
    let history = &mut History::new(StoreReader::with_budget(store, BUDGET_BYTES), cache);
    let wants = Wants::peel(&mut history.reader, wants)?;

    let mut commits = Vec::new();
    history.parents_first(&wants.commits, |history, id| {
        let is_packed = history.reader.main_position(id)?.is_some();
        commits.extend(is_packed.then_some(id));
        Ok(!is_packed)
    })?;
    let mut parents = Vec::new();
    for id in &commits {
        parents.extend(history.links(*id)?.parents.iter().copied());
    }
    let mut reach = Reach::new(false);
    reach.add_history(history, &parents)?;

    let mut tips = BTreeSet::new();
    for id in &commits {
        if !reach.contains(history, *id)? {
            reach.add_commits(history, &[*id], None)?;
            tips.insert(*id);
        }
    }
    for (id, kind) in wants.contents {
        if history.reader.main_position(id)?.is_some() && !reach.contains(history, id)? {
            reach.add_content(history, id, kind)?;
            tips.insert(id);
        }
    }
    for tag in wants.tags {
        if history.reader.main_position(tag)?.is_some() {
            reach.add_content(history, tag, gix_object::Kind::Tag)?;
            tips.remove(&history.reader.peel(tag)?.0);
            tips.insert(tag);
        }
    }

    for id in &reach.order {
        if history.reader.main_position(*id)?.is_none() {
            return Ok(None);
        }
    }
    let is_whole = reach.bits.iter().count() + reach.order.len() == store.main_objects();
    Ok((is_whole && !commits.is_empty()).then(|| WholePack { name: name.to_owned(), tips }))
}
