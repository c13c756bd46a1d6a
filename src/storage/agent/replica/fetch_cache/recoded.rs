//! Keeps the entries that the packer had to compress.
//!
//! Most files of a depth-1 fetch are stored as deltas of versions that it does not send. They are
//! the same files after the next push, which changes every response.

use std::collections::HashMap;

use bytes::Bytes;
use hashlink::LinkedHashMap;
use parking_lot::Mutex;
use trued_model::id::RepositoryId;
use trued_pack::fetch::Recipe;

/// The memory of all entries, in bytes. One response may need half of it.
pub(crate) const RECODED_CACHE_SIZE: usize = 64 << 20;
/// Approximate bytes of bookkeeping per entry.
const ENTRY_OVERHEAD: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct RecodedEntries(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Least recently used first. A repository is evicted whole, because a response needs most of
    /// its entries.
    repositories: LinkedHashMap<RepositoryId, Entries>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Entries {
    by_recipe: HashMap<Recipe, Bytes>,
    bytes: usize,
}

impl RecodedEntries {
    pub(crate) fn get(&self, id: RepositoryId, recipes: &[Recipe]) -> Vec<Option<Bytes>> {
        let mut state = self.0.lock();
        let entries = state.repositories.to_back(&id).map(|entries| &entries.by_recipe);
        recipes.iter().map(|recipe| entries?.get(recipe).cloned()).collect()
    }

    pub(crate) fn insert(&self, id: RepositoryId, recipes: &[Recipe], results: &[Bytes]) {
        let state = &mut *self.0.lock();
        let entries = state.repositories.entry(id).or_insert_with(Entries::default);
        for (recipe, entry) in recipes.iter().zip(results) {
            if entries.by_recipe.insert(*recipe, entry.clone()).is_none() {
                entries.bytes += entry.len() + ENTRY_OVERHEAD;
                state.bytes += entry.len() + ENTRY_OVERHEAD;
            }
        }
        while state.bytes > RECODED_CACHE_SIZE
            && let Some((_, evicted)) = state.repositories.pop_front()
        {
            state.bytes -= evicted.bytes;
        }
    }

    /// Only a purge needs this: an entry is sent only if a plan names it, and never becomes wrong.
    pub(crate) fn remove(&self, id: RepositoryId) {
        let state = &mut *self.0.lock();
        state.bytes -= state.repositories.remove(&id).map_or(0, |entries| entries.bytes);
    }
}
