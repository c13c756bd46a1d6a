//! Reads the reachability bitmaps of a pack, which `gitformat-bitmap` describes.
//!
//! A bit stands for the entry of that rank. gitoxide can only visit bits one at a time, but a clone
//! combines hundreds of bitmaps, so they are decoded by words here.

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;

use crate::budget::Budget;
use crate::checksum::has_valid_checksum;
use crate::index::Index;
use crate::table::big_endian;
use crate::{Declined, HashKind, require};

const SIGNATURE: &[u8] = b"BITM\0\x01";
/// Says that the pack has everything that its objects reach.
const FULL_DAG: usize = 1;
const DAMAGED: &str = "a damaged bitmap";

/// A set of the entries of one pack.
#[derive(Clone, Default)]
pub(crate) struct Bits(Vec<u64>);

impl Bits {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub(crate) fn contains(&self, rank: usize) -> bool {
        self.0.get(rank / 64).is_some_and(|word| word >> (rank % 64) & 1 == 1)
    }

    pub(crate) fn insert(&mut self, rank: usize) {
        self.0.resize(self.0.len().max(rank / 64 + 1), 0);
        self.0[rank / 64] |= 1 << (rank % 64);
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word |= other);
    }

    pub(crate) fn subtract(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= !other);
    }

    /// Returns the first rank that both sets have, or both lack.
    pub(crate) fn first_agreement(&self, other: &Self) -> usize {
        (0..=usize::MAX).take_while(|rank| self.contains(*rank) != other.contains(*rank)).count()
    }

    /// Returns the ranks in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().enumerate().flat_map(|(number, word)| {
            let rests =
                std::iter::successors(Some(*word), |rest| Some(rest & rest.wrapping_sub(1)));
            let rests = rests.take_while(|rest| *rest != 0);
            rests.map(move |rest| 64 * number + rest.trailing_zeros() as usize)
        })
    }
}

/// A verified `.bitmap` file.
pub(crate) struct Bitmaps {
    file: Vec<u8>,
    /// The words of a bitmap of the whole pack.
    words: usize,
    /// Where the bitmaps of all commits and of all blobs are.
    all_commits: Range<usize>,
    blobs: Range<usize>,
    entries: Vec<Entry>,
    /// The entry of each commit that has one, by the commit's position in the index.
    commits: HashMap<usize, usize>,
}

struct Entry {
    /// Where the compressed words are in the file.
    compressed: Range<usize>,
    /// An earlier entry. The words are the difference from its bitmap.
    base: Option<usize>,
}

impl Bitmaps {
    pub(crate) fn open(
        path: &Path,
        index: &Index<'_>,
        hash: HashKind,
        budget: &mut Budget,
    ) -> Result<Self, Declined> {
        budget.charge(path.metadata()?.len())?;
        let file = std::fs::read(path)?;
        // A flipped bit would add an object to a response, or drop one.
        require(file.starts_with(SIGNATURE) && has_valid_checksum(&file, hash), DAMAGED)?;
        let pack_checksum = index.pack_checksum(budget)?;
        let parsed = Self::parse(file, &pack_checksum, index.objects().div_ceil(64));
        parsed.ok_or(Declined::Unusual(DAMAGED))
    }

    fn parse(file: Vec<u8>, pack_checksum: &[u8], words: usize) -> Option<Self> {
        let mut rest = &file[SIGNATURE.len()..];
        let flags = big_endian(rest.split_off(..2)?);
        let count = big_endian(rest.split_off(..4)?);
        if flags & FULL_DAG == 0 || rest.split_off(..pack_checksum.len())? != pack_checksum {
            return None;
        }
        // A bitmap has its length in bits and in words, the words, and a position among them.
        let take_bitmap = |rest: &mut &[u8]| {
            let len = 8 * big_endian(&rest.split_off(..8)?[4..]);
            let start = file.len() - rest.len();
            rest.split_off(..len + 4).map(|_| start..start + len)
        };
        let [all_commits, _trees, blobs, _tags] = [(); 4].map(|()| take_bitmap(&mut rest));

        let mut entries = Vec::new();
        let mut commits = HashMap::new();
        for number in 0..count {
            let header = rest.split_off(..6)?;
            let distance = usize::from(header[4]);
            let base = if distance == 0 { None } else { Some(number.checked_sub(distance)?) };
            commits.insert(big_endian(&header[..4]), number);
            entries.push(Entry { compressed: take_bitmap(&mut rest)?, base });
        }
        Some(Self { file, words, all_commits: all_commits?, blobs: blobs?, entries, commits })
    }

    /// Identifies the file, and with it the pack.
    pub(crate) fn checksum(&self, hash: HashKind) -> &[u8] {
        &self.file[self.file.len() - hash.id_len()..]
    }

    pub(crate) fn nothing(&self) -> Bits {
        Bits(vec![0; self.words])
    }

    pub(crate) fn has_commit(&self, position: usize) -> bool {
        self.commits.contains_key(&position)
    }

    /// Returns everything that the commit at this position of the index reaches.
    pub(crate) fn reached_from(&self, position: usize) -> Result<Bits, Declined> {
        let first = self.commits.get(&position).map(|number| &self.entries[*number]);
        let chain = std::iter::successors(first, |entry| Some(&self.entries[entry.base?]));
        self.combine(chain.map(|entry| entry.compressed.clone()))
    }

    pub(crate) fn commits_reached_from(&self, position: usize) -> Result<Bits, Declined> {
        let commits = self.combine([self.all_commits.clone()].into_iter())?;
        let reached = self.reached_from(position)?;
        Ok(Bits(reached.0.iter().zip(commits.0).map(|(word, commits)| word & commits).collect()))
    }

    pub(crate) fn blobs(&self) -> Result<Bits, Declined> {
        self.combine([self.blobs.clone()].into_iter())
    }

    /// Returns the exclusive or of compressed bitmaps.
    fn combine(&self, parts: impl Iterator<Item = Range<usize>>) -> Result<Bits, Declined> {
        let mut words = vec![0; self.words];
        for part in parts {
            toggle(&mut words, &self.file[part]).ok_or(Declined::Unusual(DAMAGED))?;
        }
        Ok(Bits(words))
    }
}

/// Flips the bits that an EWAH bitmap has. Each marker stands for a run of equal words, and counts
/// the literal words that follow it.
fn toggle(words: &mut [u64], compressed: &[u8]) -> Option<()> {
    let mut compressed = compressed.as_chunks().0.iter().map(|word| u64::from_be_bytes(*word));
    let mut at = 0;
    while let Some(marker) = compressed.next() {
        let run = usize::try_from(marker >> 1 & 0xffff_ffff).ok()?;
        if marker & 1 == 1 {
            words.get_mut(at..at + run)?.iter_mut().for_each(|word| *word = !*word);
        }
        at += run;
        for _ in 0..marker >> 33 {
            // Git may append empty words.
            match compressed.next()? {
                0 => {}
                literal => *words.get_mut(at)? ^= literal,
            }
            at += 1;
        }
    }
    Some(())
}
