//! Inflates pack entries and applies deltas, no more leniently than git and within a budget.

use std::collections::HashMap;
use std::rc::Rc;

use gix_hash::ObjectId;
use gix_object::Kind;
use gix_pack::data::entry::Header;
use gix_zlib::{Decompress, FlushDecompress, Status};

use crate::budget::Budget;
use crate::index::Index;
use crate::table::big_endian;
use crate::{Declined, HashKind, require};

/// The start of a pack of version 2. The number of objects follows.
pub(crate) const PACK_SIGNATURE: &[u8] = b"PACK\0\0\0\x02";
pub(crate) const PACK_HEADER_LEN: usize = PACK_SIGNATURE.len() + 4;
/// Git writes chains of at most 50 deltas by default. The limit also ends a cycle.
pub(crate) const MAX_DELTA_DEPTH: usize = 128;
/// Git refuses a delta of fewer bytes.
const MIN_DELTA_LEN: usize = 4;
/// Bytes of a size in a delta. More could only be padding or exceed every budget.
const MAX_SIZE_LEN: usize = 5;

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Object {
    pub(crate) kind: Kind,
    pub(crate) data: Rc<Vec<u8>>,
}

impl Object {
    /// Declines the product of a collision attack on SHA-1.
    pub(crate) fn id(&self, hash: HashKind) -> Result<ObjectId, Declined> {
        gix_object::compute_hash(hash.gix(), self.kind, &self.data).map_err(Declined::unreadable)
    }

    pub(crate) fn verified(self, id: ObjectId, hash: HashKind) -> Result<Self, Declined> {
        if self.id(hash)? == id {
            return Ok(self);
        }
        Err(Declined::unreadable(format!("object {id} does not match its hash")))
    }
}

/// Computes the name of a new pack or index, which must resist collisions.
pub(crate) fn checksum(content: &[u8], hash: HashKind) -> Result<ObjectId, Declined> {
    let mut hasher = gix_hash::hasher(hash.gix());
    hasher.update(content);
    hasher.try_finalize().map_err(Declined::unreadable)
}

/// The bytes of a pack before its checksum.
#[derive(Clone, Copy)]
pub(crate) struct PackData<'a> {
    pub(crate) bytes: &'a [u8],
    hash: HashKind,
}

/// The header of an object or delta in a pack.
#[derive(Clone, Copy)]
pub(crate) struct Entry {
    pub(crate) header: Header,
    /// The inflated size, which for a delta is not the size of its result.
    pub(crate) size: u64,
    pub(crate) offset: usize,
    pub(crate) data_offset: usize,
}

impl Entry {
    /// The offset of the base, if this is an offset delta that stays within the pack.
    pub(crate) fn base_offset(&self) -> Option<usize> {
        let Header::OfsDelta { base_distance } = self.header else { return None };
        let base = Header::verified_base_pack_offset(self.offset as u64, base_distance)?;
        usize::try_from(base).ok()
    }
}

impl<'a> PackData<'a> {
    pub(crate) fn new(file: &'a [u8], hash: HashKind) -> Result<Self, Declined> {
        let bytes = &file[..file.len().saturating_sub(hash.id_len())];
        let has_header = bytes.len() >= PACK_HEADER_LEN && bytes.starts_with(PACK_SIGNATURE);
        require(has_header, "a pack that is not of version 2")?;
        Ok(Self { bytes, hash })
    }

    pub(crate) fn objects(&self) -> usize {
        big_endian(&self.bytes[PACK_SIGNATURE.len()..PACK_HEADER_LEN])
    }

    pub(crate) fn entry(&self, offset: usize) -> Result<Entry, Declined> {
        let bytes = self.bytes.get(offset..).filter(|_| offset >= PACK_HEADER_LEN);
        let bytes = bytes.ok_or(Declined::Unusual("an offset outside its pack"))?;
        let parsed = gix_pack::data::Entry::from_bytes(bytes, 0, self.hash.gix())
            .map_err(Declined::unreadable)?;
        let size = parsed.decompressed_size;
        let length = parsed.header.size(size);
        // gitoxide drops the high bits of an overlong number, which git refuses.
        require(parsed.data_offset == length as u64, "a padded entry header")?;
        Ok(Entry { header: parsed.header, size, offset, data_offset: offset + length })
    }
}

/// A pack that contains the bases of its deltas, with its index.
#[derive(Clone, Copy)]
pub(crate) struct Pack<'a> {
    /// Distinguishes the packs that one [`Decoder`] reads.
    pub(crate) number: usize,
    pub(crate) data: PackData<'a>,
    pub(crate) index: &'a Index<'a>,
}

impl Pack<'_> {
    /// Returns the type of an object without decoding it.
    pub(crate) fn kind(&self, offset: usize, budget: &mut Budget) -> Result<Kind, Declined> {
        let mut entry = self.data.entry(offset)?;
        for _ in 0..=MAX_DELTA_DEPTH {
            if let Some(kind) = entry.header.as_kind() {
                return Ok(kind);
            }
            entry = self.base(&entry, budget)?;
        }
        Err(Declined::Limit("delta depth"))
    }

    pub(crate) fn base(&self, delta: &Entry, budget: &mut Budget) -> Result<Entry, Declined> {
        let offset = match delta.header {
            Header::RefDelta { base_id } => self.index.find(&base_id, budget)?,
            _ => delta.base_offset(),
        };
        self.data.entry(offset.ok_or(Declined::Unusual("a delta whose base is not in its pack"))?)
    }
}

pub(crate) struct Decoder {
    pub(crate) budget: Budget,
    inflater: Decompress,
    /// Objects by pack number and offset, so that each delta is applied once.
    decoded: HashMap<(usize, usize), Object>,
}

impl Decoder {
    pub(crate) fn new(budget: u64) -> Self {
        Self { budget: Budget::new(budget), inflater: Decompress::new(), decoded: HashMap::new() }
    }

    /// Decodes an object without checking its hash.
    pub(crate) fn read(&mut self, pack: Pack<'_>, offset: usize) -> Result<Object, Declined> {
        let mut deltas = Vec::new();
        let mut entry = pack.data.entry(offset)?;
        let mut object = loop {
            if let Some(object) = self.decoded.get(&(pack.number, entry.offset)) {
                break object.clone();
            }
            if let Some(kind) = entry.header.as_kind() {
                let (data, _) = self.inflate_entry(pack.data, &entry)?;
                let object = Object { kind, data: Rc::new(data) };
                self.decoded.insert((pack.number, entry.offset), object.clone());
                break object;
            }
            if deltas.len() == MAX_DELTA_DEPTH {
                return Err(Declined::Limit("delta depth"));
            }
            deltas.push(entry);
            entry = pack.base(&entry, &mut self.budget)?;
        };
        for entry in deltas.iter().rev() {
            let (delta, _) = self.inflate_entry(pack.data, entry)?;
            object = self.apply(&object, &delta)?;
            self.decoded.insert((pack.number, entry.offset), object.clone());
        }
        Ok(object)
    }

    /// Returns the size that an object claims, without decoding it.
    pub(crate) fn size(&mut self, pack: PackData<'_>, offset: usize) -> Result<u64, Declined> {
        let entry = pack.entry(offset)?;
        if entry.header.as_kind().is_some() {
            return Ok(entry.size);
        }
        let mut start = [0; 2 * MAX_SIZE_LEN];
        self.inflate_start(&pack.bytes[entry.data_offset..], &mut start)?;
        let mut rest = start.as_slice();
        // The size of the base comes first.
        let size = take_size(&mut rest).and_then(|_| take_size(&mut rest));
        size.ok_or(Declined::Unusual("a malformed delta"))
    }

    /// Returns an entry's data and the offset of the next entry.
    pub(crate) fn inflate_entry(
        &mut self,
        pack: PackData<'_>,
        entry: &Entry,
    ) -> Result<(Vec<u8>, usize), Declined> {
        let (data, consumed) = self.inflate(&pack.bytes[entry.data_offset..], entry.size)?;
        Ok((data, entry.data_offset + consumed))
    }

    /// Inflates a zlib stream of exactly `size` bytes. Also returns its compressed length.
    pub(crate) fn inflate(
        &mut self,
        input: &[u8],
        size: u64,
    ) -> Result<(Vec<u8>, usize), Declined> {
        // The spare byte shows a stream that is longer than declared.
        let mut data = vec![0; self.budget.allocate(size.saturating_add(1))?];
        let status = self.decompress(input, &mut data, FlushDecompress::Finish)?;
        let is_exact = status == Status::StreamEnd && self.inflater.total_out() == size;
        require(is_exact, "a zlib stream of the wrong length")?;
        data.pop();
        Ok((data, usize::try_from(self.inflater.total_in()).map_err(Declined::unreadable)?))
    }

    /// Inflates the start of a zlib stream. What the stream does not fill remains unchanged.
    pub(crate) fn inflate_start(&mut self, input: &[u8], start: &mut [u8]) -> Result<(), Declined> {
        self.decompress(input, start, FlushDecompress::None).map(drop)
    }

    fn decompress(
        &mut self,
        input: &[u8],
        output: &mut [u8],
        flush: FlushDecompress,
    ) -> Result<Status, Declined> {
        self.inflater.reset();
        let status =
            self.inflater.decompress(input, output, flush).map_err(Declined::unreadable)?;
        // A stream can be long and yet produce nothing.
        self.budget.charge(self.inflater.total_in().saturating_sub(self.inflater.total_out()))?;
        Ok(status)
    }

    /// Applies a delta as `patch_delta` in git does.
    pub(crate) fn apply(&mut self, base: &Object, delta: &[u8]) -> Result<Object, Declined> {
        let malformed = || Declined::Unusual("a malformed delta");
        let mut rest = delta;
        let base_size = take_size(&mut rest).ok_or_else(malformed)?;
        let size = self.budget.allocate(take_size(&mut rest).ok_or_else(malformed)?)?;
        if delta.len() < MIN_DELTA_LEN || base_size != base.data.len() as u64 || rest.is_empty() {
            return Err(malformed());
        }
        let mut data = Vec::with_capacity(size);
        while !rest.is_empty() {
            let piece = take_instruction(&mut rest, &base.data);
            let piece = piece.filter(|piece| piece.len() <= size - data.len());
            data.extend_from_slice(piece.ok_or_else(malformed)?);
        }
        if data.len() != size {
            return Err(malformed());
        }
        Ok(Object { kind: base.kind, data: Rc::new(data) })
    }
}

fn take_size(delta: &mut &[u8]) -> Option<u64> {
    let last = delta.iter().take(MAX_SIZE_LEN).position(|byte| byte & 0x80 == 0)?;
    let digits = delta.split_off(..=last)?;
    Some(digits.iter().rev().fold(0, |size, digit| size << 7 | u64::from(digit & 0x7f)))
}

/// Consumes one instruction, and returns the bytes that it adds to the result.
fn take_instruction<'a>(delta: &mut &'a [u8], base: &'a [u8]) -> Option<&'a [u8]> {
    let opcode = *delta.split_off_first()?;
    if opcode & 0x80 == 0 {
        return delta.split_off(..usize::from(opcode)).filter(|inserted| !inserted.is_empty());
    }
    // Each bit of the opcode says whether a byte of the offset or of the length is present.
    let mut take_number = |bits: std::ops::Range<usize>| {
        let mut number = 0;
        for (byte, bit) in bits.enumerate() {
            if opcode & (1 << bit) != 0 {
                number |= usize::from(*delta.split_off_first()?) << (8 * byte);
            }
        }
        Some(number)
    };
    let offset = take_number(0..4)?;
    let length = take_number(4..7)?;
    base.get(offset..)?.get(..if length == 0 { 0x1_0000 } else { length })
}
