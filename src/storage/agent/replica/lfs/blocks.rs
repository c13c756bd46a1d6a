//! Reads a copy in blocks, each of which is verified before it is returned.
//!
//! The hash of the whole object would reveal rot only at its end. git-lfs keeps the bytes of a
//! broken download and resumes after them, so it could never finish. A copy of several blocks
//! therefore has a file with the CRC-32 of each, as four big-endian bytes. A copy of one block is
//! compared with its ID.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::sync::Arc;

use bytes::Bytes;
use flate2::Crc;
use trued_git::io_error::is_transient;
use trued_model::ByteSize;
use trued_model::digest::{Digest, DigestBuilder};
use trued_model::id::RepositoryId;
use trued_model::lfs::LfsObject;
use trued_model::wire::lfs::CopyState;
use trued_model::wire::{RpcError, RpcErrorCode};

use super::{LfsCopies, state, sums_path};
use crate::disk::{self, is_absent};

/// Part of the stored format.
pub(super) const BLOCK_SIZE: u64 = 256 << 10;

pub(super) const fn has_sums(size: ByteSize) -> bool {
    size.as_u64() > BLOCK_SIZE
}

/// Computes an object's digest, and the checksums of its blocks.
#[derive(Default)]
pub(super) struct ContentHasher {
    digest: DigestBuilder,
    block: Crc,
    sums: Vec<u8>,
}

impl ContentHasher {
    pub(super) fn update(&mut self, mut chunk: &[u8]) {
        self.digest.update(chunk);
        while !chunk.is_empty() {
            let room = ByteSize::new(BLOCK_SIZE - u64::from(self.block.amount())).as_usize();
            let (head, rest) = chunk.split_at(room.min(chunk.len()));
            self.block.update(head);
            if head.len() == room {
                self.end_block();
            }
            chunk = rest;
        }
    }

    pub(super) const fn size(&self) -> ByteSize {
        self.digest.size()
    }

    pub(super) fn finish(mut self) -> (Digest, Vec<u8>) {
        if self.block.amount() > 0 {
            self.end_block();
        }
        (self.digest.finish(), self.sums)
    }

    fn end_block(&mut self) {
        self.sums.extend(std::mem::take(&mut self.block).sum().to_be_bytes());
    }
}

/// An open copy. A failed read marks it as unverified and flags its replica.
pub(crate) struct BlockReader {
    copies: Arc<LfsCopies>,
    id: RepositoryId,
    object: LfsObject,
    file: File,
    sums: Vec<u8>,
    offset: u64,
}

impl BlockReader {
    /// Opens a copy for reading from `offset`.
    ///
    /// # Errors
    /// Returns `NotFound` if there is no such object, and `Corrupt` if that is already known.
    pub(crate) fn open(
        copies: Arc<LfsCopies>,
        id: RepositoryId,
        object: LfsObject,
        offset: u64,
    ) -> Result<Self, RpcError> {
        let path = copies.path(id, object.oid);
        let failed = |error: io::Error| disk::io_error("cannot read", &path, &error);
        let not_found =
            || RpcError::new(RpcErrorCode::NotFound, format!("no LFS object {}", object.oid));
        let file = match File::open(&path) {
            Err(error) if is_absent(&error) => return Err(not_found()),
            Err(error) if !is_transient(&error) => {
                let _ = state::store_at(&path, CopyState::Unverified);
                return Err(corrupt(object));
            }
            opened => opened.map_err(failed)?,
        };
        let metadata = file.metadata().map_err(failed)?;
        if state::of(&metadata) == CopyState::Corrupt {
            return Err(corrupt(object));
        }
        if metadata.len() != object.size.as_u64() {
            return Err(not_found());
        }

        let sums = if has_sums(object.size) {
            disk::contents_if_readable(fs::read(sums_path(&path))).map_err(failed)?
        } else {
            None
        };
        Ok(Self { copies, id, object, file, sums: sums.unwrap_or_default(), offset })
    }

    pub(crate) const fn is_at_end(&self) -> bool {
        self.offset >= self.object.size.as_u64()
    }

    /// Returns the rest of the current block.
    pub(crate) fn read(&mut self) -> Result<Bytes, RpcError> {
        let index = self.offset / BLOCK_SIZE;
        let start = index * BLOCK_SIZE;
        let length = self.object.size.as_u64().saturating_sub(start).min(BLOCK_SIZE);
        let mut block = Vec::with_capacity(ByteSize::new(length).as_usize());
        let read = (&self.file)
            .seek(SeekFrom::Start(start))
            .and_then(|_| (&self.file).take(length).read_to_end(&mut block));
        if let Err(error) = &read
            && is_transient(error)
        {
            let path = self.copies.path(self.id, self.object.oid);
            return Err(disk::io_error("cannot read", &path, error));
        }
        if block.len() as u64 != length || !self.matches(index, &block) {
            // The checksums may be what is wrong, which the check decides.
            let _ = state::store(&self.file, CopyState::Unverified);
            self.copies.inventory.flag_changed(self.id);
            let oid = self.object.oid;
            tracing::warn!(repository.id = self.id.0, %oid, start, "LFS object has a bad block");
            return Err(corrupt(self.object));
        }
        let skipped = ByteSize::new(self.offset - start).as_usize().min(block.len());
        self.offset = start + length;
        Ok(Bytes::from(block).slice(skipped..))
    }

    fn matches(&self, index: u64, block: &[u8]) -> bool {
        if !has_sums(self.object.size) {
            return Digest::of(block) == self.object.digest();
        }
        let mut crc = Crc::new();
        crc.update(block);
        let stored = usize::try_from(index).ok().and_then(|index| self.sums.chunks(4).nth(index));
        stored == Some(&crc.sum().to_be_bytes())
    }
}

fn corrupt(object: LfsObject) -> RpcError {
    RpcError::new(
        RpcErrorCode::Corrupt,
        format!("the copy of LFS object {} is corrupt", object.oid),
    )
}
