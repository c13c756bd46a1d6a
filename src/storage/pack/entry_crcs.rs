//! Compares the entries of a pack with the CRCs in its index, without inflating them.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::Path;

use crate::budget::Budget;
use crate::index::Index;
use crate::{Declined, HashKind, require};

const HEADER_LEN: usize = 12;
const BUFFER_SIZE: usize = 128 * 1024;

/// Confirms that the index beside `pack` has the offset and the CRC of each entry. Maps no file.
pub fn verify_entry_crcs(pack: &Path, hash: HashKind) -> Result<(), Declined> {
    const MISMATCH: &str = "an entry that does not match its index";
    let budget = &mut Budget::new(u64::MAX);
    let index = Index::in_memory(std::fs::read(pack.with_extension("idx"))?.into(), hash)?;
    let mut entries = Vec::with_capacity(index.objects());
    for position in 0..index.objects() {
        entries.push((index.offset_at(position, budget)?, index.crc_at(position, budget)?));
    }
    entries.sort_unstable();
    require(entries.first().is_none_or(|(offset, _)| *offset == HEADER_LEN), MISMATCH)?;

    let file = File::open(pack)?;
    let len = usize::try_from(file.metadata()?.len()).map_err(Declined::unreadable)?;
    let ends = entries.iter().skip(1).map(|(offset, _)| *offset);
    let ends = ends.chain([len.saturating_sub(hash.id_len())]);
    let mut file = BufReader::with_capacity(BUFFER_SIZE, file);
    file.seek_relative(HEADER_LEN.cast_signed() as i64)?;
    for ((start, expected), end) in entries.iter().zip(ends) {
        let mut crc = crc32fast::Hasher::new();
        let mut remaining = end.saturating_sub(*start);
        while remaining > 0 {
            let block = file.fill_buf()?;
            require(!block.is_empty(), MISMATCH)?;
            let count = block.len().min(remaining);
            crc.update(&block[..count]);
            file.consume(count);
            remaining -= count;
        }
        require(crc.finalize().to_be_bytes() == *expected, MISMATCH)?;
    }
    Ok(())
}
