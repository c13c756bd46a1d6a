//! Counts the commits of a history, mostly from the bitmaps.

use std::collections::VecDeque;

use foldhash::HashSet;
use gix_hash::ObjectId;
use gix_object::Kind;

use crate::bitmap::Bits;
use crate::budget::Budget;
use crate::object::Commit;
use crate::store::StoreReader;
use crate::{Declined, require};

/// Git walks more commits faster, with its commit-graph.
const MAX_WALKED: usize = 2_000;
/// Verifying a larger file takes longer than git's walk.
const MAX_BITMAP_BYTES: u64 = 8 << 20;

/// Returns the number of commits that `head` reaches, or `limit` if there are more. The main
/// pack must come first.
pub(super) fn commits(
    reader: &mut StoreReader<'_>,
    head: ObjectId,
    limit: usize,
) -> Result<usize, Declined> {
    let store = reader.store;
    let open = || store.open_bitmaps(&mut Budget::new(MAX_BITMAP_BYTES));
    let bitmaps = store.has_bitmaps().then(open).transpose()?;

    let mut packed = Bits::default();
    let mut count = 0;
    let mut seen = HashSet::from_iter([head]);
    let mut queue = VecDeque::from([head]);
    while let Some(id) = queue.pop_front().filter(|_| count < limit) {
        if let Some(bitmaps) = &bitmaps
            && let Some((position, rank)) = reader.main_position(id)?.zip(reader.main_rank(id)?)
        {
            if packed.contains(rank) {
                continue;
            }
            if bitmaps.has_commit(position) {
                let mut new = bitmaps.commits_reached_from(position)?;
                new.subtract(&packed);
                count += new.len();
                packed.add(&new);
                continue;
            }
            packed.insert(rank);
        }
        if seen.len() > MAX_WALKED {
            return Err(Declined::Limit("commits"));
        }
        let object = reader.read(id)?;
        require(object.kind == Kind::Commit, "an object of another type")?;
        let parents = Commit::parse(&object.data, reader.hash)?.parents;
        queue.extend(parents.into_iter().filter(|parent| seen.insert(*parent)));
        count += 1;
    }
    Ok(count.min(limit))
}
