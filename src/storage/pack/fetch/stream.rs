//! Assembles a pack by its plan, and checks every stored entry against its CRC on the way.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::{Buf as _, Bytes};
use flate2::Crc;
use gix_pack::data::entry::Header;

use super::{Base, PackPlan, Step};
use crate::HashKind;
use crate::checksum::Checksum;
use crate::decode::PACK_SIGNATURE;
use crate::store::StoredEntry;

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
    crc: Crc,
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
            steps: plan.steps,
            recoded: recoded.into_iter(),
            offsets: Vec::with_capacity(plan.objects as usize),
            len: head.len() as u64,
            head,
            body: Bytes::new(),
            rest: None,
            crc: Crc::new(),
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
            } else if !self.steps.is_empty() {
                self.begin_entry()?;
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

    fn begin_entry(&mut self) -> Result<(), StreamError> {
        let (step, rest) =
            postcard::take_from_bytes::<Step>(&self.steps).map_err(|_| StreamError::Malformed)?;
        self.steps.advance(self.steps.len() - rest.len());
        let offset = self.len;
        self.crc.reset();
        self.rest = step.stored;
        if step.stored.is_none() {
            self.body = self.recoded.next().ok_or(StreamError::Malformed)?;
        }
        if let Some(base) = step.base {
            self.replace_header(base, offset)?;
        }
        self.offsets.push(offset);
        let stored_len = self.rest.map_or(0, |rest| rest.len);
        self.len += (self.head.len() + self.body.len() + stored_len) as u64;
        Ok(())
    }

    /// Makes the delta that starts at `offset` of the response refer to `base`.
    fn replace_header(&mut self, base: Base, offset: u64) -> Result<(), StreamError> {
        let start = match self.rest {
            Some(rest) => self.window.read(rest, rest.len.min(MAX_HEADER_LEN))?,
            None => &self.body,
        };
        let old = gix_pack::data::Entry::from_bytes(start, 0, self.hash.gix());
        let old = old.map_err(|_| StreamError::Corrupt)?;
        // A recipe has found its base of no use.
        if !old.header.is_delta() {
            return Ok(());
        }
        let new = match base {
            Base::Client(base_id) => Header::RefDelta { base_id },
            Base::Earlier(steps) => {
                let base =
                    self.offsets.len().checked_sub(steps).and_then(|at| self.offsets.get(at));
                Header::OfsDelta { base_distance: offset - base.ok_or(StreamError::Malformed)? }
            }
        };
        new.write_to(old.decompressed_size, &mut self.head)?;
        let old_len = usize::try_from(old.data_offset).map_err(|_| StreamError::Corrupt)?;
        match self.rest {
            Some(rest) => drop(self.consume(rest, old_len)?),
            None => self.body.advance(old_len),
        }
        Ok(())
    }

    /// Returns up to `max_len` further bytes of the current entry. Its last ones come only if the
    /// CRC matches.
    fn consume(&mut self, rest: StoredEntry, max_len: usize) -> Result<&[u8], StreamError> {
        let bytes = self.window.read(rest, 1)?;
        let bytes = &bytes[..bytes.len().min(max_len)];
        self.crc.update(bytes);
        let len = rest.len - bytes.len();
        if len == 0 && self.crc.sum().to_be_bytes() != rest.crc {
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
