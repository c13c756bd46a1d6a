//! Decides whether one commit is an ancestor of another, if a short walk shows it.

use std::collections::{BinaryHeap, HashSet};

use gix_object::Kind;
use serde::{Deserialize, Serialize, Serializer};

use crate::object::{Commit, parse_id};
use crate::store::StoreReader;
use crate::{Declined, ObjectStore, require};

/// Commits that are read for one pair.
const MAX_COMMITS: usize = 1_000;

/// The hexadecimal IDs between which a ref moves.
#[derive(Debug, Clone, Deserialize)]
pub struct CommitPair {
    pub old: String,
    pub new: String,
}

/// Writes a sequence, which the derived `Deserialize` also reads. Field names would count towards
/// the size limit of a message to the pack checker.
impl Serialize for CommitPair {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.old, &self.new).serialize(serializer)
    }
}

/// Returns for each pair whether `old` is an ancestor of `new`, or `None` if git must decide. All
/// pairs share one budget.
pub fn are_ancestors(store: &ObjectStore, pairs: &[CommitPair]) -> Vec<Option<bool>> {
    // Most pushes have no pairs, and a reader allocates an inflater.
    if pairs.is_empty() {
        return Vec::new();
    }
    let mut reader = StoreReader::new(store);
    pairs.iter().map(|pair| is_ancestor(&mut reader, pair).ok()).collect()
}

/// Commit times only order the walk, so a wrong clock cannot change the result.
fn is_ancestor(reader: &mut StoreReader<'_>, pair: &CommitPair) -> Result<bool, Declined> {
    let old = parse_id(pair.old.as_bytes(), reader.hash)?;
    let new = parse_id(pair.new.as_bytes(), reader.hash)?;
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
