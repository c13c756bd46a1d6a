//! The headers of a pack and of its entries, as described in `gitformat-pack(5)`.
//!
//! This module finds sizes and boundaries. Git decides whether a pack is valid.

/// Maximum length in bytes of an encoded size or offset.
pub const MAX_NUMBER_LEN: usize = 10;

const SIGNATURE: &[u8; 4] = b"PACK";
const OFFSET_DELTA: u8 = 6;
const REF_DELTA: u8 = 7;
/// Set in every byte of a variable-length number except the last.
const MORE: u8 = 0x80;

/// The start of a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PackHeader {
    pub version: u32,
    /// Number of entries that follow.
    pub objects: u32,
}

impl PackHeader {
    /// Length in bytes, including the signature.
    pub const LEN: usize = 12;

    /// Returns `None` if `bytes` is too short or lacks the signature.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (version, rest) = bytes.strip_prefix(SIGNATURE)?.split_first_chunk()?;
        let objects = rest.first_chunk()?;
        Some(Self { version: u32::from_be_bytes(*version), objects: u32::from_be_bytes(*objects) })
    }

    /// Whether git reads this version.
    pub fn is_supported(self) -> bool {
        matches!(self.version, 2 | 3)
    }

    pub fn encode(self) -> Vec<u8> {
        [*SIGNATURE, self.version.to_be_bytes(), self.objects.to_be_bytes()].concat()
    }
}

/// What precedes the compressed data of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryHeader {
    pub kind: EntryKind,
    /// Length of the inflated data in bytes. A size that overflows is `u64::MAX`.
    pub size: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryKind {
    /// A whole object with its type number, which may be one that git rejects.
    Object(u8),
    /// A delta whose base starts `distance` bytes before this entry.
    OffsetDelta { distance: u64 },
    /// A delta whose base has this binary object ID.
    RefDelta { base: Box<[u8]> },
}

impl EntryKind {
    /// Returns the kind of a whole object, given the name that loose objects use for its type.
    pub fn from_type_name(name: &str) -> Option<Self> {
        match name {
            "commit" => Some(Self::Object(1)),
            "tree" => Some(Self::Object(2)),
            "blob" => Some(Self::Object(3)),
            "tag" => Some(Self::Object(4)),
            _ => None,
        }
    }
}

impl EntryHeader {
    pub fn encode(&self) -> Vec<u8> {
        let (type_number, base) = match &self.kind {
            EntryKind::Object(type_number) => (*type_number, Vec::new()),
            EntryKind::OffsetDelta { distance } => (OFFSET_DELTA, encode_distance(*distance)),
            EntryKind::RefDelta { base } => (REF_DELTA, base.to_vec()),
        };

        let mut encoded = Vec::new();
        // The first byte has the type in bits 4 to 6 and the lowest four bits of the size.
        let mut byte = (type_number << 4) | (low_digit(self.size) & 0x0f);
        let mut rest = self.size >> 4;
        while rest > 0 {
            encoded.push(byte | MORE);
            byte = low_digit(rest);
            rest >>= 7;
        }
        encoded.push(byte);
        encoded.extend(base);
        encoded
    }

    /// Returns `None` if the header is incomplete or has an overlong number.
    fn parse(bytes: &[u8], oid_len: usize) -> Option<Self> {
        let (first, mut rest) = bytes.split_first()?;
        let high = if first & MORE == 0 { 0 } else { take_size(&mut rest)? };
        let size = high.saturating_mul(16) | u64::from(first & 0x0f);
        let kind = match (first >> 4) & 7 {
            OFFSET_DELTA => EntryKind::OffsetDelta { distance: take_distance(&mut rest)? },
            REF_DELTA => EntryKind::RefDelta { base: rest.get(..oid_len)?.into() },
            type_number => EntryKind::Object(type_number),
        };
        Some(Self { kind, size })
    }
}

/// An entry header is longer than any valid one.
#[derive(Debug, thiserror::Error)]
#[error("a pack entry has an invalid header")]
pub struct InvalidEntryHeader;

/// Parses entry headers byte by byte, because only the last byte shows where a header ends.
#[derive(Debug)]
pub struct EntryHeaderParser {
    oid_len: usize,
    pending: Vec<u8>,
}

impl EntryHeaderParser {
    /// `oid_len` is the length of a binary object ID.
    pub fn new(oid_len: usize) -> Self {
        Self { oid_len, pending: Vec::new() }
    }

    /// Adds a byte. If that completes the header, returns it and is ready for the next entry.
    pub fn push(&mut self, byte: u8) -> Result<Option<EntryHeader>, InvalidEntryHeader> {
        self.pending.push(byte);
        let header = EntryHeader::parse(&self.pending, self.oid_len);
        if header.is_some() {
            self.pending.clear();
        } else if self.pending.len() > 2 * MAX_NUMBER_LEN + self.oid_len {
            return Err(InvalidEntryHeader);
        }
        Ok(header)
    }
}

/// The start of a delta's inflated data. Sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeltaSizes {
    pub base: u64,
    pub result: u64,
}

impl DeltaSizes {
    /// Returns `None` if a size is incomplete or overlong.
    pub fn parse(mut delta: &[u8]) -> Option<Self> {
        Some(Self { base: take_size(&mut delta)?, result: take_size(&mut delta)? })
    }
}

/// Consumes a variable-length number and returns its base-128 digits in the order of the bytes.
fn take_digits<'a>(bytes: &mut &'a [u8]) -> Option<impl DoubleEndedIterator<Item = u64> + use<'a>> {
    let last = bytes.iter().take(MAX_NUMBER_LEN).position(|byte| byte & MORE == 0)?;
    let (digits, rest) = bytes.split_at(last + 1);
    *bytes = rest;
    Some(digits.iter().map(|digit| u64::from(digit & !MORE)))
}

/// A size is little-endian. Saturates on overflow.
fn take_size(bytes: &mut &[u8]) -> Option<u64> {
    take_digits(bytes)?.rev().reduce(|high, low| high.saturating_mul(128) | low)
}

/// A distance is big-endian, and each further digit adds one so that no value has two encodings.
/// Saturates on overflow.
fn take_distance(bytes: &mut &[u8]) -> Option<u64> {
    take_digits(bytes)?.reduce(|high, low| high.saturating_add(1).saturating_mul(128) | low)
}

fn encode_distance(mut distance: u64) -> Vec<u8> {
    let mut encoded = vec![low_digit(distance)];
    while distance >= 128 {
        distance = (distance >> 7) - 1;
        encoded.push(low_digit(distance) | MORE);
    }
    encoded.reverse();
    encoded
}

fn low_digit(number: u64) -> u8 {
    number.to_le_bytes()[0] & !MORE
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Parses bytes of which only the last may complete a header.
    fn parse(bytes: &[u8]) -> Result<Option<EntryHeader>, InvalidEntryHeader> {
        let mut parser = EntryHeaderParser::new(20);
        let (last, start) = bytes.split_last().unwrap();
        for byte in start {
            assert_eq!(parser.push(*byte)?, None);
        }
        parser.push(*last)
    }

    #[test]
    fn pack_header_needs_signature_and_count() {
        let bytes = b"PACK\0\0\0\x02\0\0\x01\x01";
        let header = PackHeader { version: 2, objects: 257 };
        assert_eq!(PackHeader::parse(bytes), Some(header));
        assert_eq!(header.encode(), bytes);
        assert_eq!(PackHeader::parse(&bytes[..PackHeader::LEN - 1]), None);
        assert_eq!(PackHeader::parse(b"pack\0\0\0\x02\0\0\x01\x01"), None);
    }

    #[test]
    fn parses_the_encoding_of_git() {
        let blob = EntryHeader { kind: EntryKind::Object(3), size: 1 << 16 };
        assert_eq!(parse(&[0xb0, 0x80, 0x20]).unwrap(), Some(blob));
        let delta = EntryHeader { kind: EntryKind::OffsetDelta { distance: 261 }, size: 20 };
        assert_eq!(parse(&[0xe4, 0x01, 0x81, 0x05]).unwrap(), Some(delta));
    }

    #[test]
    fn huge_sizes_saturate_and_endless_ones_fail() {
        let huge = [&[0xbf][..], &[0xff; 9], &[0x7f]].concat();
        assert_eq!(parse(&huge).unwrap().unwrap().size, u64::MAX);
        assert!(parse(&[0xb0; 64]).is_err());
    }

    proptest! {
        #[test]
        fn entry_headers_round_trip(number in any::<u64>(), shift in 0..64_u32) {
            let size = number >> shift;
            for kind in [
                EntryKind::Object(1),
                EntryKind::OffsetDelta { distance: size },
                EntryKind::RefDelta { base: vec![0x80; 20].into() },
            ] {
                let header = EntryHeader { kind, size };
                prop_assert_eq!(parse(&header.encode()).unwrap(), Some(header));
            }
        }
    }
}
