//! Enforces `push.max_object_size` and `push.max_inflated_size` on a pack as it arrives, before git
//! reads the same bytes.
//!
//! Git has no such limits. `GIT_ALLOC_LIMIT` misses large blobs, which git streams, and it also
//! applies to git's own tables and to delta bases that the repository already contains.
//!
//! The format is described in `gitformat-pack(5)`. An entry declares its inflated size, and a delta
//! starts with the size of its result. Git rejects an object that differs from these sizes. An
//! entry that cannot be parsed is rejected here, because it could hide later entries.

use super::{limit_exceeded, rejected};
use flate2::{Decompress, FlushDecompress, Status};
use trued_model::fleet::ObjectFormat;
use trued_model::humanize::{format_size, format_size_pair};
use trued_model::wire::RpcError;
use trued_model::wire::push::IngestLimits;

/// Maximum length of an encoded size or offset.
const MAX_NUMBER_LEN: usize = 10;
/// Entry type of a delta whose base is given by its offset.
const OFS_DELTA: u8 = 6;
/// Entry type of a delta whose base is given by its object ID.
const REF_DELTA: u8 = 7;

/// Checks the size of every object in a pack and their total, in constant memory.
pub(super) struct ObjectSizeCheck {
    limits: IngestLimits,
    /// Inflated bytes that git must process for the entries so far.
    total: i64,
    oid_len: usize,
    /// Entries that have not ended yet.
    remaining: u32,
    /// The current entry, once its header is complete.
    entry: Option<EntryHeader>,
    /// The incomplete header of the entry, and afterwards the start of its inflated data.
    prefix: Vec<u8>,
    inflater: Decompress,
    scratch: Vec<u8>,
}

#[derive(Clone, Copy)]
struct EntryHeader {
    /// Length of the inflated data in bytes.
    size: i64,
    /// Entry type.
    kind: u8,
}

impl ObjectSizeCheck {
    /// Starts after the header of a pack with `objects` entries.
    pub(super) fn new(limits: IngestLimits, format: ObjectFormat, objects: u32) -> Self {
        Self {
            limits,
            total: 0,
            oid_len: format.hex_len() / 2,
            remaining: objects,
            entry: None,
            prefix: Vec::new(),
            inflater: Decompress::new(true),
            scratch: vec![0; 32 * 1024],
        }
    }

    /// Checks the next bytes of the pack. Inflates up to 1,032 times as many, so it may block.
    ///
    /// # Errors
    /// Returns `Rejected` if a limit is exceeded or an entry is malformed.
    pub(super) fn update(&mut self, mut input: &[u8]) -> Result<(), RpcError> {
        while self.remaining > 0 {
            if let Some(entry) = self.entry {
                if !self.inflate(entry, &mut input)? {
                    break;
                }
                if matches!(entry.kind, OFS_DELTA | REF_DELTA) {
                    let (base, result) = delta_sizes(&self.prefix).ok_or_else(malformed)?;
                    self.check(result)?;
                    if entry.kind == REF_DELTA {
                        // Git completes a thin pack by appending a full copy of each base.
                        self.add_to_total(base)?;
                    }
                }
                self.remaining -= 1;
                self.entry = None;
                self.prefix.clear();
                self.inflater.reset(true);
            } else {
                let Some((byte, rest)) = input.split_first() else { break };
                input = rest;
                self.prefix.push(*byte);
                self.entry = parse_header(&self.prefix, self.oid_len);
                if let Some(entry) = self.entry {
                    self.check(entry.size)?;
                    self.prefix.clear();
                } else if self.prefix.len() > 2 * MAX_NUMBER_LEN + self.oid_len {
                    return Err(malformed());
                }
            }
        }
        Ok(())
    }

    /// Consumes the entry's data from `input`. Returns whether the entry has ended.
    fn inflate(&mut self, entry: EntryHeader, input: &mut &[u8]) -> Result<bool, RpcError> {
        loop {
            let before = (self.inflater.total_in(), self.inflater.total_out());
            let status = self
                .inflater
                .decompress(input, &mut self.scratch, FlushDecompress::None)
                .map_err(|_| malformed())?;
            let length = |bytes: u64| usize::try_from(bytes).map_err(|_| malformed());
            let read = length(self.inflater.total_in() - before.0)?;
            let written = length(self.inflater.total_out() - before.1)?;
            *input = &input[read..];
            if self.inflater.total_out() > entry.size.unsigned_abs() {
                return Err(malformed());
            }
            let wanted = written.min(2 * MAX_NUMBER_LEN - self.prefix.len());
            self.prefix.extend_from_slice(&self.scratch[..wanted]);
            if status == Status::StreamEnd {
                return Ok(true);
            }
            if read == 0 && written == 0 {
                return if input.is_empty() { Ok(false) } else { Err(malformed()) };
            }
        }
    }

    fn add_to_total(&mut self, size: i64) -> Result<(), RpcError> {
        self.total = self.total.saturating_add(size);
        let limit = self.limits.max_inflated_size;
        if limit <= 0 || self.total <= limit {
            return Ok(());
        }
        Err(limit_exceeded(&format!(
            "the uncompressed objects exceed push.max_inflated_size ({}); push fewer commits at a \
             time",
            format_size(limit)
        )))
    }

    fn check(&mut self, size: i64) -> Result<(), RpcError> {
        let limit = self.limits.max_object_size;
        if limit <= 0 || size <= limit {
            return self.add_to_total(size);
        }
        let (size, limit) = format_size_pair(size, limit);
        Err(limit_exceeded(&format!(
            "an object of {size} is larger than push.max_object_size ({limit}); remove it from \
             the pushed history"
        )))
    }
}

fn malformed() -> RpcError {
    rejected("pack has a corrupt object")
}

/// Parses an entry's type, size and delta base. Returns `None` if they are incomplete or invalid.
fn parse_header(bytes: &[u8], oid_len: usize) -> Option<EntryHeader> {
    let (first, mut rest) = bytes.split_first()?;
    let high = if first & 0x80 == 0 { 0 } else { take_number(&mut rest)? };
    let size = high.saturating_mul(16) | i64::from(first & 0x0f);
    let kind = (first >> 4) & 7;
    let is_complete = match kind {
        // An offset has a different value than a size, but ends in the same way.
        OFS_DELTA => take_number(&mut rest).is_some(),
        REF_DELTA => rest.len() == oid_len,
        _ => true,
    };
    is_complete.then_some(EntryHeader { size, kind })
}

/// Returns the sizes of a delta's base and result.
fn delta_sizes(mut delta: &[u8]) -> Option<(i64, i64)> {
    Some((take_number(&mut delta)?, take_number(&mut delta)?))
}

/// Consumes a little-endian base-128 number. Saturates on overflow.
fn take_number(bytes: &mut &[u8]) -> Option<i64> {
    let last = bytes.iter().take(MAX_NUMBER_LEN).position(|byte| byte & 0x80 == 0)?;
    let (digits, rest) = bytes.split_at(last + 1);
    *bytes = rest;
    let append = |number: i64, digit: &u8| number.saturating_mul(128) | i64::from(digit & 0x7f);
    Some(digits.iter().rev().fold(0, append))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;

    fn entry(header: &[u8], data: &[u8]) -> Vec<u8> {
        let mut encoder =
            flate2::write::ZlibEncoder::new(header.to_vec(), flate2::Compression::default());
        encoder.write_all(data).unwrap();
        encoder.finish().unwrap()
    }

    fn each(max_object_size: i64) -> IngestLimits {
        IngestLimits { max_object_size, ..IngestLimits::default() }
    }

    fn total(max_inflated_size: i64) -> IngestLimits {
        IngestLimits { max_inflated_size, ..IngestLimits::default() }
    }

    /// Checks a 64 KiB blob followed by `second`, split into chunks of several lengths.
    fn check(format: ObjectFormat, limits: IngestLimits, second: &[u8]) -> Result<(), String> {
        let blob = entry(&[0xb0, 0x80, 0x20], &vec![0; 1 << 16]);
        let pack = [blob.as_slice(), second, &[0xff; 20]].concat();
        let results = [1, 7, pack.len()].map(|length| {
            let mut check = ObjectSizeCheck::new(limits, format, 2);
            let result = pack.chunks(length).try_for_each(|chunk| check.update(chunk));
            result.map(|()| assert_eq!(check.remaining, 0)).map_err(|error| error.message)
        });
        assert!(results.iter().all(|result| *result == results[0]), "{results:?}");
        results[0].clone()
    }

    #[test]
    fn limits_are_exact_for_blobs_and_delta_results() {
        // Copies the 64 KiB base twice.
        let delta = [0x80, 0x80, 0x04, 0x80, 0x80, 0x08, 0x80, 0x80];
        let by_id = |length| entry(&[vec![0x78], vec![0xee; length]].concat(), &delta);
        for (format, second, inflated) in [
            (ObjectFormat::Sha1, entry(&[0xb0, 0x80, 0x40], &vec![0; 1 << 17]), 3 << 16),
            (ObjectFormat::Sha1, entry(&[0x68, 0x80, 0x01], &delta), (3 << 16) + 8),
            (ObjectFormat::Sha1, by_id(20), (4 << 16) + 8),
            (ObjectFormat::Sha256, by_id(32), (4 << 16) + 8),
        ] {
            assert_eq!(check(format, each(1 << 17), &second), Ok(()));
            let message = check(format, each((1 << 17) - 1), &second).unwrap_err();
            assert!(message.contains("push.max_object_size"), "{message}");
            assert_eq!(check(format, total(inflated), &second), Ok(()));
            let message = check(format, total(inflated - 1), &second).unwrap_err();
            assert!(message.contains("push.max_inflated_size"), "{message}");
        }
    }

    #[test]
    fn rejects_entries_that_hide_their_size() {
        let padded = [vec![0x80; 30], vec![0, 1]].concat();
        for second in [
            entry(&[0x31], b"longer than declared"),
            entry(&[0xe0, 0x02, 0x01], &padded),
            vec![0xb0; 64],
            vec![0x31; 64],
        ] {
            assert_eq!(check(ObjectFormat::Sha1, each(1 << 20), &second), Err(malformed().message));
        }
    }
}
