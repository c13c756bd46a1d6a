//! Merges the intact entries of corrupt packs, and intact loose objects, into one pack. See
//! `gitformat-pack(5)`.
//!
//! Git cannot do this: it ignores a truncated pack entirely and exits on many kinds of corrupt
//! entry. A pack index stores the CRC-32 of every entry, so intact entries can be identified and
//! copied without decompressing them. A delta is written only after its base, which may come from
//! any replica. The result therefore has no missing bases or cycles.

use crate::store::OperationContext;
use flate2::{Compression, CrcReader, read::ZlibDecoder, write::ZlibEncoder};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use trued_git::io_error::is_transient;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::OperationProgress;

/// Limits memory use, which is roughly 200 bytes per object.
const MAX_OBJECTS: usize = 20_000_000;
const OFS_DELTA: u8 = 6;
const REF_DELTA: u8 = 7;
/// Set in every byte of a variable-length integer except the last.
const MORE: u8 = 0x80;

type Oid = Box<[u8]>;

/// One object in a pack index.
struct IndexEntry {
    oid: Oid,
    offset: u64,
    crc: u32,
}

/// A pack entry that passed its CRC check.
struct PackEntry<'a> {
    oid: Oid,
    /// Encoded type and size. Offset deltas are converted to ref deltas.
    header: Vec<u8>,
    base: Option<Oid>,
    pack: &'a Path,
    /// Position of the compressed data in `pack`.
    data: Range<u64>,
}

/// Writes a pack that contains each recoverable object once. All methods block.
pub(super) struct PackBuilder<'a> {
    output: BufWriter<File>,
    format: ObjectFormat,
    work: &'a OperationContext,
    written: HashSet<Oid>,
    /// Deltas whose base has not been written yet, by base.
    pending: HashMap<Oid, Vec<PackEntry<'a>>>,
    pending_count: usize,
    examined: u64,
}

impl<'a> PackBuilder<'a> {
    pub(super) fn create(
        path: &Path,
        format: ObjectFormat,
        work: &'a OperationContext,
    ) -> io::Result<Self> {
        let mut output = BufWriter::new(File::create_new(path)?);
        // `finish` fills in the object count.
        output.write_all(b"PACK\0\0\0\x02\0\0\0\0")?;
        let (written, pending) = (HashSet::new(), HashMap::new());
        Ok(Self { output, format, work, written, pending, pending_count: 0, examined: 0 })
    }

    /// Adds a loose object if its content hashes to `hex_oid`.
    pub(super) fn add_loose(&mut self, hex_oid: &str, path: &Path) -> io::Result<()> {
        self.checkpoint()?;
        let open = || File::open(path).map(|file| BufReader::new(ZlibDecoder::new(file)));
        let hashed = open().and_then(|content| hash(self.format, content));
        let Some(oid) = skip_corrupt(hashed)? else { return Ok(()) };
        let expected = (0..hex_oid.len())
            .step_by(2)
            .filter_map(|at| u8::from_str_radix(hex_oid.get(at..at + 2)?, 16).ok());
        if self.written.contains(&oid) || !expected.eq(oid.iter().copied()) {
            return Ok(());
        }
        let (mut content, mut header) = (open()?, Vec::new());
        content.by_ref().take(32).read_until(0, &mut header)?;
        let Some(header) = pack_header(&header) else { return Ok(()) };
        self.output.write_all(&header)?;
        let mut encoder = ZlibEncoder::new(&mut self.output, Compression::default());
        io::copy(&mut content, &mut encoder)?;
        encoder.finish()?;
        let deltas = self.mark_written(oid);
        self.write_entries(deltas)
    }

    /// Adds every entry that is intact in at least one of `pack_paths`. The caller has verified the
    /// checksum of `index`.
    pub(super) fn add_pack(&mut self, index: &Path, pack_paths: &'a [PathBuf]) -> io::Result<()> {
        let hash_len = self.format.hex_len() / 2;
        let Some(entries) = skip_corrupt(read_index(index, hash_len))? else { return Ok(()) };
        for (position, indexed) in entries.iter().enumerate() {
            self.checkpoint()?;
            if self.written.contains(&indexed.oid) {
                continue;
            }
            for pack in pack_paths {
                let Some(entry) = skip_corrupt(read_entry(pack, &entries, position))? else {
                    continue;
                };
                if let Some(base) = entry.base.clone().filter(|base| !self.written.contains(base)) {
                    self.pending.entry(base).or_default().push(entry);
                    self.pending_count += 1;
                } else {
                    self.write_entries(vec![entry])?;
                }
                break;
            }
        }
        Ok(())
    }

    /// Writes the object count and the trailing checksum. Deltas that still have no base are
    /// dropped.
    pub(super) fn finish(self) -> io::Result<()> {
        let count = u32::try_from(self.written.len()).map_err(io::Error::other)?;
        let mut file = self.output.into_inner()?;
        file.seek(SeekFrom::Start(8))?;
        file.write_all(&count.to_be_bytes())?;
        file.rewind()?;
        let checksum = hash(self.format, &file)?;
        file.write_all(&checksum)
    }

    /// Writes `ready` and all pending deltas that depend on it.
    fn write_entries(&mut self, mut ready: Vec<PackEntry<'a>>) -> io::Result<()> {
        while let Some(entry) = ready.pop() {
            if self.written.contains(&entry.oid) {
                continue;
            }
            self.output.write_all(&entry.header)?;
            self.output.write_all(entry.base.as_deref().unwrap_or_default())?;
            io::copy(&mut open_range(entry.pack, &entry.data)?, &mut self.output)?;
            ready.extend(self.mark_written(entry.oid));
        }
        Ok(())
    }

    /// Returns the deltas that were waiting for `oid`.
    fn mark_written(&mut self, oid: Oid) -> Vec<PackEntry<'a>> {
        let deltas = self.pending.remove(&oid).unwrap_or_default();
        self.pending_count -= deltas.len();
        self.written.insert(oid);
        deltas
    }

    /// Reports progress, and fails on cancellation or at the object limit.
    fn checkpoint(&mut self) -> io::Result<()> {
        if self.work.cancel.is_cancelled() {
            return Err(io::Error::other("cancelled"));
        }
        self.examined += 1;
        (self.work.progress)(OperationProgress {
            phase: format!("salvaging object {}", self.examined),
            bytes: 0,
            total: 0,
        });
        check_limit(self.written.len() + self.pending_count)
    }
}

fn check_limit(objects: usize) -> io::Result<()> {
    if objects > MAX_OBJECTS {
        let message = format!("salvage supports at most {MAX_OBJECTS} objects");
        return Err(io::Error::new(io::ErrorKind::OutOfMemory, message));
    }
    Ok(())
}

/// Maps a read error to `None`, unless the cause is resource exhaustion rather than the input.
fn skip_corrupt<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_transient(&error) || error.kind() == io::ErrorKind::OutOfMemory => {
            Err(error)
        }
        result => Ok(result.ok()),
    }
}

fn corrupt() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

/// Reads a version 2 pack index and returns its entries in pack order.
fn read_index(path: &Path, hash_len: usize) -> io::Result<Vec<IndexEntry>> {
    const LARGE_OFFSET: u64 = 1 << 31;
    let mut input = BufReader::new(File::open(path)?);
    if read_array::<8>(&mut input)? != *b"\xfftOc\0\0\0\x02" {
        return Err(corrupt());
    }
    // The last of the 256 fan-out counters is the object count.
    input.seek_relative(255 * 4)?;
    let count = u32::from_be_bytes(read_array(&mut input)?) as usize;
    check_limit(count)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        entries.push(IndexEntry { oid: read_oid(&mut input, hash_len)?, offset: 0, crc: 0 });
    }
    for entry in &mut entries {
        entry.crc = u32::from_be_bytes(read_array(&mut input)?);
    }
    for entry in &mut entries {
        entry.offset = u32::from_be_bytes(read_array(&mut input)?).into();
    }
    let large_offsets = input.stream_position()?;
    for entry in entries.iter_mut().filter(|entry| entry.offset >= LARGE_OFFSET) {
        input.seek(SeekFrom::Start(large_offsets + (entry.offset - LARGE_OFFSET) * 8))?;
        entry.offset = u64::from_be_bytes(read_array(&mut input)?);
    }
    entries.sort_unstable_by_key(|entry| entry.offset);
    Ok(entries)
}

/// Returns the end offset of `entry` if its bytes in `pack` match its CRC.
fn verified_end(pack: &Path, entry: &IndexEntry, next: Option<&IndexEntry>) -> io::Result<u64> {
    let candidates = if let Some(next) = next {
        next.offset..=next.offset
    } else {
        // The trailer that follows the last entry may be truncated.
        let length = pack.metadata()?.len();
        length.saturating_sub(entry.oid.len() as u64)..=length
    };
    for end in candidates {
        let mut checked = CrcReader::new(open_range(pack, &(entry.offset..end))?);
        io::copy(&mut checked, &mut io::sink())?;
        if checked.crc().sum() == entry.crc {
            return Ok(end);
        }
    }
    Err(corrupt())
}

/// Verifies the CRC of `entries[position]` in `pack` and parses its header.
fn read_entry<'a>(
    pack: &'a Path,
    entries: &[IndexEntry],
    position: usize,
) -> io::Result<PackEntry<'a>> {
    let IndexEntry { oid, offset, .. } = &entries[position];
    let end = verified_end(pack, &entries[position], entries.get(position + 1))?;
    let mut input = open_range(pack, &(*offset..end))?;
    let mut header = read_varint(&mut input)?;
    let base = match (header[0] >> 4) & 7 {
        OFS_DELTA => {
            header[0] |= REF_DELTA << 4;
            let digits = read_varint(&mut input)?.into_iter().map(|byte| u64::from(byte & !MORE));
            let distance = digits.reduce(|high, low| ((high + 1) << 7) | low);
            let base =
                distance.and_then(|distance| offset.checked_sub(distance)).ok_or_else(corrupt)?;
            let base =
                entries.binary_search_by_key(&base, |entry| entry.offset).map_err(|_| corrupt())?;
            Some(entries[base].oid.clone())
        }
        REF_DELTA => Some(read_oid(&mut input, oid.len())?),
        _ => None,
    };
    Ok(PackEntry { oid: oid.clone(), header, base, pack, data: end - input.limit()..end })
}

/// Converts a loose object header, `<type> <size>\0`, to a pack entry header.
fn pack_header(loose: &[u8]) -> Option<Vec<u8>> {
    let (name, size) = std::str::from_utf8(loose).ok()?.strip_suffix('\0')?.split_once(' ')?;
    let (kind, _) =
        (1_u8..).zip(["commit", "tree", "blob", "tag"]).find(|(_, known)| *known == name)?;
    let size: u64 = size.parse().ok()?;
    let mut header = vec![(kind << 4) | u8::try_from(size & 0x0f).ok()?];
    let mut rest = size >> 4;
    while rest > 0 {
        *header.last_mut()? |= MORE;
        header.push(u8::try_from(rest & 0x7f).ok()?);
        rest >>= 7;
    }
    Some(header)
}

fn open_range(path: &Path, range: &Range<u64>) -> io::Result<io::Take<File>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(range.start))?;
    Ok(file.take(range.end.saturating_sub(range.start)))
}

/// Returns the encoded bytes, one to nine, of a variable-length integer.
fn read_varint(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while bytes.len() < 9 {
        let [byte] = read_array::<1>(input)?;
        bytes.push(byte);
        if byte & MORE == 0 {
            return Ok(bytes);
        }
    }
    Err(corrupt())
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_oid(input: &mut impl Read, hash_len: usize) -> io::Result<Oid> {
    let mut oid = vec![0; hash_len];
    input.read_exact(&mut oid)?;
    Ok(oid.into())
}

fn hash(format: ObjectFormat, input: impl Read) -> io::Result<Oid> {
    match format {
        ObjectFormat::Sha1 => digest::<sha1::Sha1>(input),
        ObjectFormat::Sha256 => digest::<sha2::Sha256>(input),
    }
}

fn digest<D: sha1::Digest>(mut input: impl Read) -> io::Result<Oid> {
    let (mut hasher, mut buffer) = (D::new(), vec![0; 64 * 1024]);
    loop {
        match input.read(&mut buffer)? {
            0 => return Ok(hasher.finalize()[..].into()),
            count => hasher.update(&buffer[..count]),
        }
    }
}
