//! Shares the index of an uploaded pack between replicas, so that only the lead runs
//! `git index-pack`. A follower stores the pack as it arrives, and adopts the lead's index if the
//! hashes prove that both have the same pack. Otherwise it runs git too.
//!
//! Git completes a thin pack: it appends the delta bases, and rewrites the header and the trailer.
//! An offer therefore consists of the lengths of the tail and of the index, each in eight
//! big-endian bytes, the header, the tail, and the index. The tail starts just before the trailer
//! of the uploaded pack.

use std::io::{self, Cursor, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};
use tokio::io::{BufReader, BufWriter};
use trued_git::hash_kind;
use trued_git::pack::PackHeader;
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{RpcError, RpcErrorCode};

use super::space::SpaceTracker;
use super::store::index_inbox::{ExpectedOffer, Reader};
use super::{file_checksums, packs};
use crate::disk;
use crate::errors::{corrupt_error, upload_error};

/// A follower waits for this time, plus the time to index the pack at the following rate.
const MIN_WAIT: Duration = Duration::from_secs(2);
/// Bytes per second, about a tenth of git's usual rate.
const MIN_INDEX_RATE: u32 = 2 << 20;
/// Length of the longest trailer.
const MAX_HASH_LEN: u64 = 32;
const BUFFER_SIZE: usize = 256 * 1024;
/// The name of the pack and its index until they are verified.
const STEM: &str = "upload";

/// Opens the offer for the only pack in `directory`. `uploaded` is the size of the upload, if git
/// may have completed it.
pub(crate) async fn offer(directory: &Path, uploaded: Option<ByteSize>) -> io::Result<Reader> {
    let path = find_pack(directory).await?;
    let mut pack = File::open(&path).await?;
    let index = File::open(path.with_extension("idx")).await?;
    let mut header = [0; PackHeader::LEN];
    pack.read_exact(&mut header).await?;

    let len = pack.metadata().await?.len();
    let tail_start = tail_start(uploaded.map_or(len, ByteSize::as_u64));
    let tail_len = len.saturating_sub(tail_start);
    pack.seek(SeekFrom::Start(tail_start)).await?;
    let index_len = index.metadata().await?.len();
    let start = [&tail_len.to_be_bytes()[..], &index_len.to_be_bytes(), &header].concat();
    Ok(Box::new(Cursor::new(start).chain(pack).chain(index)))
}

/// Returns the path of the only pack in `directory`.
pub(crate) async fn find_pack(directory: &Path) -> io::Result<PathBuf> {
    let mut entries = tokio::fs::read_dir(directory).await?;
    while let Some(entry) = entries.next_entry().await? {
        if entry.path().extension().is_some_and(|extension| extension == "pack") {
            return Ok(entry.path());
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

/// A follower's copy of an uploaded pack, which nothing has checked.
pub(crate) struct Spool {
    directory: TempDir,
    /// Where an adopted pack goes.
    packs: PathBuf,
    file: File,
    len: u64,
}

impl Spool {
    /// Stores an upload that belongs in the directory `packs`. `admit` may refuse each block.
    pub(crate) async fn fill(
        packs: PathBuf,
        mut pack: impl AsyncRead + Unpin,
        mut admit: impl FnMut(ByteSize) -> Result<(), RpcError>,
    ) -> Result<Self, RpcError> {
        let failed = |error| disk::io_error("cannot write a pack to", &packs, &error);
        let directory = TempDir::with_prefix_in("tmp_", &packs).map_err(failed)?;
        let file = create(&directory, "pack").await.map_err(failed)?;
        let mut file = BufWriter::with_capacity(BUFFER_SIZE, file);

        let mut buffer = vec![0; BUFFER_SIZE];
        let mut len = 0;
        while let count @ 1.. = pack.read(&mut buffer).await.map_err(|e| upload_error(&e))? {
            admit(ByteSize::from_usize(count))?;
            file.write_all(&buffer[..count]).await.map_err(failed)?;
            len += count as u64;
        }
        file.flush().await.map_err(failed)?;
        Ok(Self { directory, file: file.into_inner(), len, packs })
    }

    /// Waits for the lead's offer, and leaves a synced pack and index as git would. If that fails,
    /// returns the upload without its header, for git to index.
    pub(crate) async fn adopt(
        mut self,
        expected: ExpectedOffer,
        format: ObjectFormat,
        space: &Arc<SpaceTracker>,
    ) -> Result<Option<Reader>, RpcError> {
        let packs = self.packs.clone();
        let failed = |error| disk::io_error("cannot store a pack in", &packs, &error);
        let entries_start = PackHeader::LEN as u64;
        let tail_start = tail_start(self.len);
        let mut tail = Vec::new();
        self.file.seek(SeekFrom::Start(tail_start)).await.map_err(failed)?;
        self.file.read_to_end(&mut tail).await.map_err(failed)?;
        // The disk works while the lead does.
        self.file.sync_data().await.map_err(failed)?;

        let wait = MIN_WAIT + Duration::from_secs(self.len) / MIN_INDEX_RATE;
        let receive = async {
            let (offer, _done) = expected.await.map_err(io::Error::other)?;
            self.write_offer(offer, tail_start, space).await
        };
        let received = tokio::time::timeout(wait, receive).await;
        let installed = match received.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(()) => {
                let from = self.directory.path().to_owned();
                let to = packs.clone();
                disk::blocking(move || install(&from, &to, format)).await
            }
            Err(error) => Err(RpcError::new(RpcErrorCode::SourceFailed, error.to_string())),
        };
        let Err(error) = installed else { return Ok(None) };
        tracing::debug!(%error, "cannot adopt the lead's index");

        // An offer changes only the ends. The open file outlives its directory.
        self.file.flush().await.map_err(failed)?;
        self.file.seek(SeekFrom::Start(entries_start)).await.map_err(failed)?;
        let entries = self.file.take(tail_start - entries_start);
        Ok(Some(Box::new(entries.chain(Cursor::new(tail)))))
    }

    async fn write_offer(
        &mut self,
        offer: Reader,
        tail_start: u64,
        space: &Arc<SpaceTracker>,
    ) -> io::Result<()> {
        let mut offer = BufReader::with_capacity(BUFFER_SIZE, offer);
        let tail_len = offer.read_u64().await?;
        let index_len = offer.read_u64().await?;
        let size = ByteSize::new(tail_len.saturating_add(index_len));
        let _reservation = space.reserve(size).map_err(io::Error::other)?;

        self.file.set_len(tail_start).await?;
        let mut index = create(&self.directory, "idx").await?;
        write_at(&mut self.file, 0, &mut offer, PackHeader::LEN as u64).await?;
        write_at(&mut self.file, tail_start, &mut offer, tail_len).await?;
        write_at(&mut index, 0, &mut offer, index_len).await
    }
}

/// Copies up to `len` bytes. The checksums reveal a short offer.
async fn write_at(
    file: &mut File,
    offset: u64,
    offer: &mut BufReader<Reader>,
    len: u64,
) -> io::Result<()> {
    file.seek(SeekFrom::Start(offset)).await?;
    tokio::io::copy_buf(&mut offer.take(len), file).await.map(drop)
}

/// Verifies the pack and the index in `from`, and moves them to `to`. Blocks.
fn install(from: &Path, to: &Path, format: ObjectFormat) -> Result<(), RpcError> {
    let trailer = packs::check_pack_against_index(from, STEM, format)?;
    let files = ["pack", "idx"].map(|extension| from.join(STEM).with_extension(extension));
    file_checksums::verify_checksum(&files[0], format)?;
    // Otherwise one flipped bit in the lead's memory could hide an object on every replica.
    trued_pack::verify_entry_crcs(&files[0], hash_kind(format))
        .map_err(|error| corrupt_error(error.to_string()))?;
    disk::sync_paths(&files)?;

    let name = to.join(format!("pack-{}", hex::encode(trailer)));
    files.iter().try_for_each(|file| {
        let target = name.with_extension(file.extension().unwrap_or_default());
        std::fs::rename(file, &target)
            .map_err(|error| disk::io_error("cannot write", &target, &error))
    })
}

/// Creates a file that is read-only once it is closed, like those that git writes.
async fn create(directory: &TempDir, extension: &str) -> io::Result<File> {
    let path = directory.path().join(STEM).with_extension(extension);
    File::options().read(true).write(true).create_new(true).mode(0o444).open(path).await
}

fn tail_start(uploaded: u64) -> u64 {
    uploaded.saturating_sub(MAX_HASH_LEN).max(PackHeader::LEN as u64)
}

#[cfg(test)]
mod tests;
