//! Assembles a pack by its plan, and checks every stored entry against its CRC on the way.

use std::fs::File;
use std::io;
use std::path::Path;

use bytes::{Buf as _, Bytes};
use gix_pack::data::entry::Header;

use super::window::{Medium, StreamError, Window};
use super::{Base, PackPlan, Run, Step};
use crate::HashKind;
use crate::checksum::Checksum;
use crate::decode::PACK_SIGNATURE;
use crate::store::{MAIN_PACK, StoredEntry};

/// Exceeds the length of any entry's header.
const MAX_HEADER_LEN: usize = 64;

/// A pack on its way to a client. It keeps its files open, so a repack may delete them meanwhile.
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

impl PackStream {
    /// `recoded` has the entries of the plan's recipes. Blocks.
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
            window: Window::new(files),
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

    /// Extends `out` to `len` bytes, or as far as the pack is in the `medium`. After an error, the
    /// pack never gets its trailer, so no client accepts it.
    pub fn fill(
        &mut self,
        out: &mut Vec<u8>,
        len: usize,
        medium: Medium,
    ) -> Result<(), StreamError> {
        let mut hashed = out.len();
        while out.len() < len {
            let room = len - out.len();
            if !self.head.is_empty() {
                out.extend(self.head.drain(..room.min(self.head.len())));
            } else if !self.body.is_empty() {
                out.extend_from_slice(&self.body.split_to(room.min(self.body.len())));
            } else if let Some(rest) = self.rest {
                if !self.window.load(rest, 1, medium)? {
                    break;
                }
                out.extend_from_slice(self.consume(rest, room)?);
            } else if !self.runs.is_empty() {
                if !self.begin_run_entry(medium)? {
                    break;
                }
            } else if !self.steps.is_empty() {
                if !self.begin_step(medium)? {
                    break;
                }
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
    /// Blocks.
    pub fn skip_in_entry(&mut self, mut len: usize) -> Result<bool, StreamError> {
        while let Some(rest) = self.rest.filter(|_| len > 0) {
            self.window.load(rest, 1, Medium::Disk)?;
            len -= self.consume(rest, len)?.len();
        }
        Ok(self.rest.is_some())
    }

    /// Makes a stored entry the current one. Returns `false` if its header is not in the `medium`.
    fn begin_stored(&mut self, entry: StoredEntry, medium: Medium) -> Result<bool, StreamError> {
        let is_loaded = self.window.load(entry, entry.len.min(MAX_HEADER_LEN), medium)?;
        self.rest = is_loaded.then_some(entry);
        self.crc.reset();
        Ok(is_loaded)
    }

    /// Returns `false`, having done nothing, if the entry is not in the `medium`.
    fn begin_run_entry(&mut self, medium: Medium) -> Result<bool, StreamError> {
        let (Some(run), &[len, crc, ..]) = (self.runs.last(), self.run_entries.as_chunks().0)
        else {
            return Err(StreamError::Malformed);
        };
        let offset = run.start;
        let len = u32::from_be_bytes(len) as usize;
        if !self.begin_stored(StoredEntry { pack: MAIN_PACK, offset, len, crc }, medium)? {
            return Ok(false);
        }
        self.run_entries.advance(size_of::<[u32; 2]>());
        self.runs.pop_if(|run| {
            run.start += len;
            run.start >= run.end
        });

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
        Ok(true)
    }

    /// Returns the offset in the response of an entry of a run.
    fn moved(&self, offset: usize) -> u64 {
        let (from, to) = match self.shifts.last() {
            Some(last) if last.0 <= offset => *last,
            _ => self.shifts[self.shifts.partition_point(|(from, _)| *from <= offset) - 1],
        };
        to + (offset - from) as u64
    }

    /// Like [`Self::begin_run_entry`].
    fn begin_step(&mut self, medium: Medium) -> Result<bool, StreamError> {
        let (step, rest) =
            postcard::take_from_bytes::<Step>(&self.steps).map_err(|_| StreamError::Malformed)?;
        let step_len = self.steps.len() - rest.len();
        match step.stored {
            Some(entry) if !self.begin_stored(entry, medium)? => return Ok(false),
            Some(_) => {}
            None => self.body = self.recoded.next().ok_or(StreamError::Malformed)?,
        }
        self.steps.advance(step_len);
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
        Ok(true)
    }

    /// Returns the header of the current entry with its size and length, if it is a delta.
    fn delta_header(&self) -> Result<Option<(Header, u64, usize)>, StreamError> {
        let start = match self.rest {
            Some(rest) => self.window.bytes(rest),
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

    /// Returns up to `max_len` loaded bytes of the current entry. Its last ones come only if the
    /// CRC matches.
    fn consume(&mut self, rest: StoredEntry, max_len: usize) -> Result<&[u8], StreamError> {
        let bytes = self.window.bytes(rest);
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
