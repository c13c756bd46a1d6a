//! Assembles a pack by its plan, and checks every stored entry against its CRC on the way.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::{Buf as _, Bytes};
use gix_pack::data::entry::Header;

use super::{Base, PackPlan, Run, Step};
use crate::HashKind;
use crate::checksum::Checksum;
use crate::decode::PACK_SIGNATURE;
use crate::store::{MAIN_PACK, StoredEntry};

/// The bytes of one read, which grow while the entries follow each other.
const MIN_READ_LEN: usize = 4 << 10;
pub(super) const MAX_READ_LEN: usize = 128 << 10;
/// Exceeds the length of any entry's header.
const MAX_HEADER_LEN: usize = 64;

#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error("a stored object is corrupt")]
    Corrupt,
    #[error("the plan of a pack is malformed")]
    Malformed,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A pack on its way to a client. It keeps its files open, so a repack may delete them meanwhile.
/// All methods block.
pub struct PackStream {
    hash: HashKind,
    window: Window,
    /// The last one is the current one, and starts at the next entry.
    runs: Vec<Run>,
    run_entries: Bytes,
    /// Offsets in the main pack and in the response, from which on the two advance together.
    shifts: Vec<(usize, u64)>,
    steps: Bytes,
    recoded: std::vec::IntoIter<Bytes>,
    /// The offset of each entry that has been started.
    offsets: Vec<u64>,
    /// The length of everything that has been started.
    len: u64,
    /// What is due next, in this order.
    head: Vec<u8>,
    body: Bytes,
    /// What remains to be read of the current entry.
    rest: Option<StoredEntry>,
    crc: crc32fast::Hasher,
    /// `None` once the trailer has been started.
    checksum: Option<Checksum>,
}

/// The part of a pack that was read last.
struct Window {
    files: Vec<Option<File>>,
    pack: usize,
    start: usize,
    len: usize,
    buffer: Vec<u8>,
}

impl PackStream {
    /// `recoded` has the entries of the plan's recipes.
    pub fn open(
        objects_dir: &Path,
        hash: HashKind,
        plan: PackPlan,
        recoded: Vec<Bytes>,
    ) -> io::Result<Self> {
        let open = |name: &String| {
            let name = Path::new(name).file_name().ok_or(io::ErrorKind::InvalidFilename)?;
            File::open(objects_dir.join("pack").join(name))
        };
        let files = plan.packs.iter().map(|name| name.as_ref().map(open).transpose());
        let files = files.collect::<io::Result<_>>()?;
        let head = [PACK_SIGNATURE, &plan.objects.to_be_bytes()].concat();
        Ok(Self {
            hash,
            window: Window { files, pack: 0, start: 0, len: 0, buffer: Vec::new() },
            runs: plan.runs.into_iter().rev().collect(),
            run_entries: plan.run_entries,
            shifts: vec![(0, 0)],
            steps: plan.steps,
            recoded: recoded.into_iter(),
            offsets: Vec::with_capacity(plan.objects as usize),
            len: head.len() as u64,
            head,
            body: Bytes::new(),
            rest: None,
            crc: crc32fast::Hasher::new(),
            checksum: Some(Checksum::new(hash)),
        })
    }

    /// Extends `out` to `len` bytes, or to the end of the pack. After an error, the pack never gets
    /// its trailer, so no client accepts it.
    pub fn fill(&mut self, out: &mut Vec<u8>, len: usize) -> Result<(), StreamError> {
        let mut hashed = out.len();
        while out.len() < len {
            let room = len - out.len();
            if !self.head.is_empty() {
                out.extend(self.head.drain(..room.min(self.head.len())));
            } else if !self.body.is_empty() {
                out.extend_from_slice(&self.body.split_to(room.min(self.body.len())));
            } else if let Some(rest) = self.rest {
                out.extend_from_slice(self.consume(rest, room)?);
            } else if !self.runs.is_empty() {
                self.begin_run_entry()?;
            } else if !self.steps.is_empty() {
                self.begin_step()?;
            } else if let Some(mut checksum) = self.checksum.take() {
                checksum.update(&out[hashed..]);
                hashed = out.len();
                self.head = checksum.finish();
            } else {
                break;
            }
        }
        if let Some(checksum) = &mut self.checksum {
            checksum.update(&out[hashed..]);
        }
        Ok(())
    }

    pub fn is_finished(&self) -> bool {
        self.checksum.is_none() && self.head.is_empty()
    }

    /// Checks and discards up to `len` bytes of the current entry. Returns whether it has more.
    pub fn skip_in_entry(&mut self, mut len: usize) -> Result<bool, StreamError> {
        while let Some(rest) = self.rest.filter(|_| len > 0) {
            len -= self.consume(rest, len)?.len();
        }
        Ok(self.rest.is_some())
    }

    fn begin_run_entry(&mut self) -> Result<(), StreamError> {
        let run = self.runs.last_mut().ok_or(StreamError::Malformed)?;
        let mut next = || self.run_entries.try_get_u32().map_err(|_| StreamError::Malformed);
        let len = next()? as usize;
        let offset = run.start;
        self.rest = Some(StoredEntry { pack: MAIN_PACK, offset, len, crc: next()?.to_be_bytes() });
        run.start += len;
        self.runs.pop_if(|run| run.start >= run.end);
        self.crc.reset();

        if self.moved(offset) != self.len {
            self.shifts.push((offset, self.len));
        }
        // Up to the first gap, nothing has moved.
        if let [_, .., (unbroken_from, _)] = self.shifts[..]
            && let Some((Header::OfsDelta { base_distance }, size, old_len)) =
                self.delta_header()?
        {
            let distance = usize::try_from(base_distance).map_err(|_| StreamError::Corrupt)?;
            let base = offset.checked_sub(distance).ok_or(StreamError::Corrupt)?;
            if base < unbroken_from {
                let base_distance =
                    self.len.checked_sub(self.moved(base)).ok_or(StreamError::Corrupt)?;
                self.replace_header(Header::OfsDelta { base_distance }, size, old_len)?;
            }
        }
        self.end_header();
        Ok(())
    }

    /// Returns the offset in the response of an entry of a run.
    fn moved(&self, offset: usize) -> u64 {
        let (from, to) = match self.shifts.last() {
            Some(last) if last.0 <= offset => *last,
            _ => self.shifts[self.shifts.partition_point(|(from, _)| *from <= offset) - 1],
        };
        to + (offset - from) as u64
    }

    fn begin_step(&mut self) -> Result<(), StreamError> {
        let (step, rest) =
            postcard::take_from_bytes::<Step>(&self.steps).map_err(|_| StreamError::Malformed)?;
        self.steps.advance(self.steps.len() - rest.len());
        self.crc.reset();
        self.rest = step.stored;
        if step.stored.is_none() {
            self.body = self.recoded.next().ok_or(StreamError::Malformed)?;
        }
        // A recipe may have found its base of no use.
        if let Some(base) = step.base
            && let Some((_, size, old_len)) = self.delta_header()?
        {
            let new = match base {
                Base::Client(base_id) => Header::RefDelta { base_id },
                Base::Earlier(steps) => {
                    let base = self.offsets.iter().rev().nth(steps.wrapping_sub(1));
                    Header::OfsDelta {
                        base_distance: self.len - base.ok_or(StreamError::Malformed)?,
                    }
                }
            };
            self.replace_header(new, size, old_len)?;
        }
        self.end_header();
        Ok(())
    }

    /// Returns the header of the current entry with its size and length, if it is a delta.
    fn delta_header(&mut self) -> Result<Option<(Header, u64, usize)>, StreamError> {
        let start = match self.rest {
            Some(rest) => self.window.read(rest, rest.len.min(MAX_HEADER_LEN))?,
            None => &self.body,
        };
        let entry = gix_pack::data::Entry::from_bytes(start, 0, self.hash.gix());
        let entry = entry.map_err(|_| StreamError::Corrupt)?;
        let len = usize::try_from(entry.data_offset).map_err(|_| StreamError::Corrupt)?;
        Ok(entry.header.is_delta().then_some((entry.header, entry.decompressed_size, len)))
    }

    fn replace_header(
        &mut self,
        new: Header,
        size: u64,
        old_len: usize,
    ) -> Result<(), StreamError> {
        new.write_to(size, &mut self.head)?;
        match self.rest {
            Some(rest) => drop(self.consume(rest, old_len)?),
            None => self.body.advance(old_len),
        }
        Ok(())
    }

    /// Records the current entry, whose length is now known.
    fn end_header(&mut self) {
        self.offsets.push(self.len);
        let stored_len = self.rest.map_or(0, |rest| rest.len);
        self.len += (self.head.len() + self.body.len() + stored_len) as u64;
    }

    /// Returns up to `max_len` further bytes of the current entry. Its last ones come only if the
    /// CRC matches.
    fn consume(&mut self, rest: StoredEntry, max_len: usize) -> Result<&[u8], StreamError> {
        let bytes = self.window.read(rest, 1)?;
        let bytes = &bytes[..bytes.len().min(max_len)];
        self.crc.update(bytes);
        let len = rest.len - bytes.len();
        if len == 0 && self.crc.clone().finalize().to_be_bytes() != rest.crc {
            return Err(StreamError::Corrupt);
        }
        self.rest =
            (len > 0).then_some(StoredEntry { offset: rest.offset + bytes.len(), len, ..rest });
        Ok(bytes)
    }
}

impl Window {
    /// Returns at least `min_len` bytes of the start of `entry`.
    fn read(&mut self, entry: StoredEntry, min_len: usize) -> Result<&[u8], StreamError> {
        let end = self.start + self.len;
        let is_ahead = entry.pack == self.pack && entry.offset >= self.start;
        if !is_ahead || entry.offset + min_len > end {
            let is_next = is_ahead && entry.offset < end + MIN_READ_LEN;
            let len = if is_next { 2 * self.len } else { 0 };
            let len = len.max(entry.len).clamp(MIN_READ_LEN, MAX_READ_LEN);
            self.buffer.resize(self.buffer.len().max(len), 0);
            let file = self.files.get(entry.pack).and_then(Option::as_ref);
            let file = file.ok_or(StreamError::Malformed)?;
            self.len = file.read_at(&mut self.buffer[..len], entry.offset as u64)?;
            self.pack = entry.pack;
            self.start = entry.offset;
        }
        let bytes = &self.buffer[entry.offset - self.start..self.len];
        // The file is shorter than its index says.
        if bytes.len() < min_len {
            return Err(StreamError::Corrupt);
        }
        Ok(&bytes[..bytes.len().min(entry.len)])
    }
}
