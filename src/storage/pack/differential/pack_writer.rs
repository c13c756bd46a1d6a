//! Turns a description into a pack. It shares no code with the crate under test.

use super::description::{Delta, Description, Entry, RawParts, digest};
use flate2::Compression;
use flate2::write::ZlibEncoder;
use gix_hash::Kind as Hash;
use std::collections::HashMap;
use std::io::Write;

const OFS_DELTA: u8 = 6;
const REF_DELTA: u8 = 7;

pub fn write_pack(description: &Description, hash: Hash) -> Vec<u8> {
    if description.has_no_pack {
        return Vec::new();
    }
    let entries = sent_entries(description);
    let mut pack = b"PACK\0\0\0\x02".to_vec();
    pack.extend(u32::try_from(entries.len()).unwrap().to_be_bytes());
    let mut offsets = HashMap::new();
    for entry in entries {
        let start = pack.len();
        let (kind, link) = match &entry.delta {
            None => (entry.object.kind as u8, Vec::new()),
            Some(delta) if delta.by_offset => {
                (OFS_DELTA, distance(start - offsets.get(&delta.base.id).unwrap_or(&start)))
            }
            Some(delta) => (REF_DELTA, delta.base.id.as_bytes().to_vec()),
        };
        offsets.insert(entry.object.id, start);
        let data = inflated_data(entry);
        pack.extend(entry.raw.header.clone().unwrap_or_else(|| header(kind, data.len())));
        pack.extend(entry.raw.link.clone().unwrap_or(link));
        pack.extend(match &entry.raw.stream {
            Some(stream) => [stream.as_slice(), &adler32(&data)].concat(),
            None if description.is_compressed => compress(&data),
            None => store(&data),
        });
    }
    edit(&mut pack, description, false);
    let trailer = digest(hash, &pack);
    pack.extend(trailer.as_bytes());
    edit(&mut pack, description, true);
    pack
}

/// Whether the agent's size check refuses the pack before git reads it. Only unedited entries
/// count, because the sizes of the others are unknown.
pub fn exceeds_limits(description: &Description) -> bool {
    if description.has_no_pack || !description.edits.is_empty() {
        return false;
    }
    let mut sizes = Vec::new();
    let mut bases = 0;
    for entry in sent_entries(description) {
        if entry.raw != RawParts::default() {
            return false;
        }
        sizes.push(inflated_data(entry).len());
        if let Some(delta) = &entry.delta {
            sizes.push(entry.object.data.len());
            bases += if delta.by_offset { 0 } else { delta.base.data.len() };
        }
    }
    let exceeds = |size: usize, limit: u64| limit != 0 && size as u64 > limit;
    sizes.iter().any(|size| exceeds(*size, description.max_object_size))
        || exceeds(sizes.iter().sum::<usize>() + bases, description.max_inflated_size)
}

fn sent_entries(description: &Description) -> Vec<&Entry> {
    let mut entries: Vec<_> =
        description.entries.iter().filter(|entry| !entry.is_omitted).collect();
    if description.is_reversed {
        entries.reverse();
    }
    entries
}

fn inflated_data(entry: &Entry) -> Vec<u8> {
    let result = &entry.object.data;
    match (&entry.raw.data, &entry.delta) {
        (Some(data), _) => data.clone(),
        (None, None) => result.clone(),
        (None, Some(Delta { base, instructions, .. })) => {
            let instructions = instructions.clone().unwrap_or_else(|| diff(&base.data, result));
            [varint(base.data.len()), varint(result.len()), instructions].concat()
        }
    }
}

/// Returns instructions that copy the common prefix and insert the rest.
fn diff(base: &[u8], result: &[u8]) -> Vec<u8> {
    let common = base.iter().zip(result).take_while(|(old, new)| old == new).count();
    let mut instructions = Vec::new();
    if common > 0 {
        instructions.push(0xf0);
        instructions.extend(&common.to_le_bytes()[..3]);
    }
    for chunk in result[common..].chunks(0x7f) {
        instructions.push(low_bits(chunk.len()));
        instructions.extend(chunk);
    }
    instructions
}

fn edit(pack: &mut Vec<u8>, description: &Description, is_after_trailer: bool) {
    for edit in description.edits.iter().filter(|edit| edit.is_after_trailer == is_after_trailer) {
        let distance = edit.offset.unsigned_abs().min(pack.len());
        let start = if edit.offset < 0 { pack.len() - distance } else { distance };
        let end = start.saturating_add(edit.length).min(pack.len());
        pack.splice(start..end, edit.bytes.iter().copied());
    }
}

fn low_bits(value: usize) -> u8 {
    value.to_le_bytes()[0] & 0x7f
}

fn varint(mut value: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(0x80 | low_bits(value));
        value >>= 7;
    }
    bytes.push(low_bits(value));
    bytes
}

fn header(kind: u8, size: usize) -> Vec<u8> {
    varint(((size >> 4) << 7) | (usize::from(kind) << 4) | (size & 0xf))
}

fn distance(mut value: usize) -> Vec<u8> {
    let mut bytes = vec![low_bits(value)];
    while value >= 0x80 {
        value = (value >> 7) - 1;
        bytes.insert(0, 0x80 | low_bits(value));
    }
    bytes
}

pub fn compress(data: &[u8]) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

/// Returns a zlib stream of uncompressed blocks, which is much cheaper than starting a compressor.
fn store(mut data: &[u8]) -> Vec<u8> {
    let checksum = adler32(data);
    let mut stream = vec![0x78, 0x01];
    loop {
        let length = u16::try_from(data.len()).unwrap_or(u16::MAX);
        let (block, rest) = data.split_at(length.into());
        stream.push(rest.is_empty().into());
        stream.extend(length.to_le_bytes());
        stream.extend((!length).to_le_bytes());
        stream.extend(block);
        if rest.is_empty() {
            stream.extend(checksum);
            return stream;
        }
        data = rest;
    }
}

/// RFC 1950, section 8.2.
fn adler32(data: &[u8]) -> [u8; 4] {
    let mut low = 1;
    let mut high = 0;
    for byte in data {
        low = (low + u32::from(*byte)) % 65521;
        high = (high + low) % 65521;
    }
    ((high << 16) | low).to_be_bytes()
}
