//! Lists a pack's entries in the order of their offsets.
//!
//! An entry's *rank* is its number in that order, and its *position* is its number in the index.
//! A `.rev` file needs no verification here: a wrong position puts an offset out of order.

use std::path::Path;

use crate::budget::Budget;
use crate::index::Index;
use crate::table::Table;
use crate::{Declined, HashKind, require};

const SIGNATURE: &[u8] = b"RIDX\0\0\0\x01";
/// The signature is followed by the number of the hash function.
const HEADER_LEN: usize = SIGNATURE.len() + 4;

pub(crate) struct ReverseIndex(Table<'static>);

impl ReverseIndex {
    pub(crate) fn open(
        path: &Path,
        index: &Index<'_>,
        hash: HashKind,
        budget: &mut Budget,
    ) -> Result<Self, Declined> {
        let table = Table::open(path)?;
        let is_whole = table.len() == HEADER_LEN + 4 * index.objects() + 2 * hash.id_len();
        let is_valid = is_whole && *table.read(0, SIGNATURE.len(), budget)? == *SIGNATURE;
        require(is_valid, "a damaged reverse index")?;
        Ok(Self(table))
    }

    /// Sorts the index of a pack that has no `.rev` file.
    pub(crate) fn compute(index: &Index<'_>, budget: &mut Budget) -> Result<Self, Declined> {
        let mut entries = Vec::with_capacity(budget.allocate(index.objects() as u64)?);
        for (position, number) in (0..index.objects()).zip(0_u32..) {
            entries.push((index.offset_at(position, budget)?, number));
        }
        entries.sort_unstable();
        let mut table = vec![0; HEADER_LEN];
        table.extend(entries.iter().flat_map(|(_, position)| position.to_be_bytes()));
        Ok(Self(Table::InMemory(table.into())))
    }

    #[inline]
    pub(crate) fn position(
        &self,
        index: &Index<'_>,
        rank: usize,
        budget: &mut Budget,
    ) -> Result<usize, Declined> {
        let position = self.0.number(HEADER_LEN + 4 * rank, budget)?;
        require(position < index.objects(), "a damaged reverse index")?;
        Ok(position)
    }

    /// Returns the rank of the entry at `offset`.
    pub(crate) fn rank(
        &self,
        index: &Index<'_>,
        offset: usize,
        budget: &mut Budget,
    ) -> Result<usize, Declined> {
        let mut ranks = 0..index.objects();
        while !ranks.is_empty() {
            let rank = ranks.start + ranks.len() / 2;
            match index.offset_at(self.position(index, rank, budget)?, budget)?.cmp(&offset) {
                std::cmp::Ordering::Less => ranks.start = rank + 1,
                std::cmp::Ordering::Equal => return Ok(rank),
                std::cmp::Ordering::Greater => ranks.end = rank,
            }
        }
        Err(Declined::Unusual("an offset at which no entry starts"))
    }
}
