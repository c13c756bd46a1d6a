//! Verifies files that end with the hash of their content, such as packs and their indexes.
//!
//! These files never change. After a file has matched its hash once, its CRC therefore reveals rot
//! as well as the hash does, at a tenth of the cost.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use flate2::Crc;
use hashlink::LruCache;
use parking_lot::Mutex;
use sha1::Digest;
use trued_git::io_error::read_error;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_runtime::blocking;

use super::inventory::FileIdentity;
use crate::errors::corrupt_error;
use crate::traffic::pace::Pace;

/// Files whose CRC is remembered. Others are hashed again.
const MAX_REMEMBERED: usize = 100_000;
/// Bytes per read, which fit in a CPU's cache.
const BLOCK_SIZE: usize = 128 * 1024;
/// Bytes per blocking call, which cannot be cancelled.
const STEP_SIZE: usize = 32 * BLOCK_SIZE;
/// How often the size of a growing file is read while too little is new.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(10);

/// The CRCs of the files that have matched their hashes.
#[derive(Debug)]
pub(crate) struct FileChecksums(Mutex<LruCache<FileIdentity, u32>>);

impl Default for FileChecksums {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(MAX_REMEMBERED)))
    }
}

impl FileChecksums {
    /// Reads a file and returns whether it ends with the hash of all its preceding bytes.
    pub(crate) async fn is_intact(
        &self,
        path: &Path,
        format: ObjectFormat,
        pace: &Pace,
    ) -> io::Result<bool> {
        match format {
            ObjectFormat::Sha1 => self.verify::<sha1::Sha1>(path, pace).await,
            ObjectFormat::Sha256 => self.verify::<sha2::Sha256>(path, pace).await,
        }
    }

    async fn verify<D: Digest + Send + 'static>(
        &self,
        path: &Path,
        pace: &Pace,
    ) -> io::Result<bool> {
        let path = path.to_owned();
        let opened = blocking::run(move || FileReader::<D>::open(&path)).await;
        let mut reader = opened.map_err(io::Error::other)??;
        let known = self.0.lock().get(&reader.identity).copied();
        if let Some(known) = known {
            reader = reader.read_all(None, pace).await?;
            if reader.crc_sum() == Some(known) {
                return Ok(true);
            }
        }

        // Only the hash condemns a file, because a new file may have the identity of a deleted one.
        let mut reader = reader.read_all(Some(D::new()), pace).await?;
        let matches = reader.finish_hash();
        if let Some(crc) = reader.crc_sum().filter(|_| matches) {
            self.0.lock().insert(reader.identity, crc);
        }
        Ok(matches)
    }
}

/// Like [`FileChecksums::is_intact`], for a file that is read once. Blocks.
pub(super) fn matches_hash(path: &Path, format: ObjectFormat) -> io::Result<bool> {
    match format {
        ObjectFormat::Sha1 => FileReader::<sha1::Sha1>::open(path)?.hash_all(),
        ObjectFormat::Sha256 => FileReader::<sha2::Sha256>::open(path)?.hash_all(),
    }
}

/// Like [`matches_hash`], for a file that is being appended to until it has `size` bytes. Keeps up
/// with the writer, and waits forever if that stops.
pub(crate) async fn follow(path: &Path, size: u64, format: ObjectFormat) -> io::Result<bool> {
    match format {
        ObjectFormat::Sha1 => FileReader::<sha1::Sha1>::follow(path, size).await,
        ObjectFormat::Sha256 => FileReader::<sha2::Sha256>::follow(path, size).await,
    }
}

struct FileReader<D> {
    file: File,
    identity: FileIdentity,
    /// Bytes before the trailer.
    length: usize,
    trailer: Vec<u8>,
    /// Absent for a file that is read once.
    crc: Option<Crc>,
    hasher: Option<D>,
}

impl<D: Digest + Send + 'static> FileReader<D> {
    /// Blocks.
    fn open(path: &Path) -> io::Result<Box<Self>> {
        let mut reader = Self::open_start(path, None)?;
        reader.read_trailer()?;
        Ok(reader)
    }

    /// Reads nothing. `size` is the file's final size, if it is incomplete. Blocks.
    fn open_start(path: &Path, size: Option<u64>) -> io::Result<Box<Self>> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let trailer = vec![0; <D as Digest>::output_size()];
        let length = size.unwrap_or(metadata.len()).saturating_sub(trailer.len() as u64);
        Ok(Box::new(Self {
            file,
            identity: FileIdentity::from(&metadata),
            length: usize::try_from(length).map_err(io::Error::other)?,
            trailer,
            crc: None,
            hasher: None,
        }))
    }

    /// Blocks.
    fn read_trailer(&mut self) -> io::Result<()> {
        self.file.read_exact_at(&mut self.trailer, self.length as u64)
    }

    async fn follow(path: &Path, size: u64) -> io::Result<bool> {
        wait_for_size(path, 1).await;
        let owned = path.to_owned();
        let opened = blocking::run(move || Self::open_start(&owned, Some(size))).await;
        let mut reader = opened.map_err(io::Error::other)??;
        reader.hasher = Some(D::new());
        for start in (0..reader.length).step_by(STEP_SIZE) {
            let end = reader.length.min(start + STEP_SIZE);
            wait_for_size(path, end as u64).await;
            let step = blocking::run(move || reader.read(start, end).map(|()| reader));
            reader = step.await.map_err(io::Error::other)??;
        }
        wait_for_size(path, size).await;
        let finish = blocking::run(move || reader.read_trailer().map(|()| reader.finish_hash()));
        finish.await.map_err(io::Error::other)?
    }

    /// Computes the CRC of the whole file, and gives `hasher` all but the trailer.
    async fn read_all(
        mut self: Box<Self>,
        hasher: Option<D>,
        pace: &Pace,
    ) -> io::Result<Box<Self>> {
        self.hasher = hasher;
        self.crc = Some(Crc::new());
        for start in (0..self.length).step_by(STEP_SIZE) {
            let end = self.length.min(start + STEP_SIZE);
            pace.pause().await;
            let step = blocking::run(move || self.read(start, end).map(|()| self));
            self = step.await.map_err(io::Error::other)??;
        }
        if let Some(crc) = &mut self.crc {
            crc.update(&self.trailer);
        }
        Ok(self)
    }

    fn crc_sum(&self) -> Option<u32> {
        self.crc.as_ref().map(Crc::sum)
    }

    /// Blocks.
    fn hash_all(&mut self) -> io::Result<bool> {
        self.hasher = Some(D::new());
        self.read(0, self.length)?;
        Ok(self.finish_hash())
    }

    /// Returns whether the hash of what was read equals the trailer.
    fn finish_hash(&mut self) -> bool {
        self.hasher.take().is_some_and(|hasher| hasher.finalize()[..] == self.trailer)
    }

    /// Blocks.
    fn read(&mut self, start: usize, end: usize) -> io::Result<()> {
        let mut buffer = vec![0; BLOCK_SIZE.min(end - start)];
        for offset in (start..end).step_by(BLOCK_SIZE) {
            let block = &mut buffer[..BLOCK_SIZE.min(end - offset)];
            self.file.read_exact_at(block, offset as u64)?;
            if let Some(crc) = &mut self.crc {
                crc.update(block);
            }
            if let Some(hasher) = &mut self.hasher {
                hasher.update(block);
            }
        }
        Ok(())
    }
}

async fn wait_for_size(path: &Path, size: u64) {
    while !tokio::fs::metadata(path).await.is_ok_and(|metadata| metadata.len() >= size) {
        tokio::time::sleep(FOLLOW_INTERVAL).await;
    }
}

/// Verifies the trailing checksum of a pack or related file.
pub(crate) fn verify_checksum(path: &Path, format: ObjectFormat) -> Result<(), RpcError> {
    match matches_hash(path, format) {
        Ok(true) => Ok(()),
        Ok(false) => Err(corrupt_error("does not match its checksum".to_owned())),
        Err(error) => Err(read_error("cannot be read", &error)),
    }
}

/// Whether a file is readable and matches its trailing checksum. Resource exhaustion is an error.
pub(crate) fn has_valid_checksum(path: &Path, format: ObjectFormat) -> Result<bool, RpcError> {
    match verify_checksum(path, format) {
        Err(error) if error.code == RpcErrorCode::Corrupt => Ok(false),
        result => result.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn flipped_bit_in_any_block_is_found_before_and_after_a_clean_check() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let pace = Pace::default();
        let checksums = FileChecksums::default();
        let mut bytes = vec![7_u8; STEP_SIZE + 10];
        let hash = sha2::Sha256::digest(&bytes);
        bytes.extend_from_slice(&hash[..]);
        let flips = [(1, 1), (0, 0), (0, 1), (STEP_SIZE + 9, 1), (STEP_SIZE + 10, 1), (0, 0)];
        for (offset, flip) in flips {
            let mut bytes = bytes.clone();
            bytes[offset] ^= flip;
            std::fs::write(file.path(), bytes).unwrap();
            file.as_file().set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
            let is_intact = checksums.is_intact(file.path(), ObjectFormat::Sha256, &pace).await;
            assert_eq!(is_intact.unwrap(), flip == 0, "{offset}");
        }
    }
}
