//! Decides whether one commit is an ancestor of another, if a short walk shows it.

use std::collections::{BinaryHeap, HashSet};

use gix_object::Kind;

use crate::object::{Commit, parse_id};
use crate::store::StoreReader;
use crate::{Declined, ObjectStore, require};

/// Commits that are read for one pair.
const MAX_COMMITS: usize = 1_000;

/// Returns for each pair of hexadecimal IDs whether the first is an ancestor of the second, or
/// `None` if git must decide. All pairs share one budget.
pub fn are_ancestors(store: &ObjectStore, pairs: &[(String, String)]) -> Vec<Option<bool>> {
    // Most pushes have no pairs, and a reader allocates an inflater.
    if pairs.is_empty() {
        return Vec::new();
    }
    let mut reader = StoreReader::new(store);
    pairs.iter().map(|(old, new)| is_ancestor(&mut reader, old, new).ok()).collect()
}

/// Commit times only order the walk, so a wrong clock cannot change the result.
fn is_ancestor(reader: &mut StoreReader<'_>, old: &str, new: &str) -> Result<bool, Declined> {
    let old = parse_id(old.as_bytes(), reader.hash)?;
    let new = parse_id(new.as_bytes(), reader.hash)?;
    let mut seen = HashSet::from([new]);
    // The unread commits, with the time of their child.
    let mut frontier = BinaryHeap::from([(0, new)]);
    for _ in 0..MAX_COMMITS {
        let Some((_, id)) = frontier.pop() else {
            // Git would peel a tag.
            require(reader.kind(old)? == Kind::Commit, "an ancestor that is not a commit")?;
            return Ok(false);
        };
        let object = reader.read(id)?;
        require(object.kind == Kind::Commit, "a descendant that is not a commit")?;
        let commit = Commit::parse(&object.data, reader.hash)?;
        if id == old || commit.parents.contains(&old) {
            return Ok(true);
        }
        let time = commit.time();
        let unseen = commit.parents.iter().filter(|parent| seen.insert(**parent));
        frontier.extend(unseen.map(|parent| (time, *parent)));
    }
    Err(Declined::Limit("commits"))
}
