//! Receives an object into the staging directory, and verifies it. Its files are deleted unless
//! they are installed.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use tempfile::{NamedTempFile, TempPath};
use trued_model::ByteSize;
use trued_model::lfs::LfsObject;
use trued_model::wire::lfs::CopyState;
use trued_model::wire::{RpcError, RpcErrorCode};

use super::blocks::{self, ContentHasher};
use super::{state, sums_path};
use crate::disk;
use crate::replica::space::Reservation;

/// How much is collected for one write, which is a task on the blocking pool.
const WRITE_SIZE: ByteSize = ByteSize::kib(512);

/// An object of which a part has arrived.
pub(crate) struct StagedCopy {
    object: LfsObject,
    staging: PathBuf,
    file: Option<NamedTempFile>,
    hasher: ContentHasher,
    reservation: Reservation,
}

/// An object that matches its ID, and is not synced yet.
#[derive(Debug)]
pub(crate) struct VerifiedCopy {
    pub(crate) object: LfsObject,
    content: TempPath,
    sums: Option<TempPath>,
    reservation: Reservation,
}

impl StagedCopy {
    pub(crate) fn new(object: LfsObject, staging: PathBuf, reservation: Reservation) -> Self {
        Self { object, staging, file: None, hasher: ContentHasher::default(), reservation }
    }

    /// Reads the content to its end.
    ///
    /// # Errors
    /// Returns `Rejected` if it has another size or hash, and `SourceFailed` if `body` fails.
    pub(crate) async fn receive(
        mut self,
        body: &mut (impl Stream<Item = io::Result<Bytes>> + Unpin),
    ) -> Result<VerifiedCopy, RpcError> {
        let interrupted = |error: io::Error| {
            RpcError::new(RpcErrorCode::SourceFailed, format!("the transfer broke off: {error}"))
        };
        let mut chunks = Vec::new();
        let mut pending = ByteSize::ZERO;
        while let Some(chunk) = body.try_next().await.map_err(interrupted)? {
            pending += ByteSize::from_usize(chunk.len());
            chunks.push(chunk);
            if self.hasher.size() + pending > self.object.size {
                let size = self.object.size.as_u64();
                return Err(rejected(format!("the content is longer than {size} bytes")));
            }
            if pending >= WRITE_SIZE {
                let full = std::mem::take(&mut chunks);
                pending = ByteSize::ZERO;
                self = disk::blocking(move || {
                    self.file = Some(self.write(&full)?);
                    Ok(self)
                })
                .await?;
            }
        }
        disk::blocking(move || self.finish(&chunks)).await
    }

    /// Appends to the file, which the first write creates, and hands the file over.
    fn write(&mut self, chunks: &[Bytes]) -> Result<NamedTempFile, RpcError> {
        let failed = |error| disk::io_error("cannot write to", &self.staging, &error);
        let mut file =
            self.file.take().map_or_else(|| create(&self.staging), Ok).map_err(failed)?;
        for chunk in chunks {
            self.hasher.update(chunk);
            file.as_file_mut().write_all(chunk).map_err(failed)?;
            self.reservation.record_written(ByteSize::from_usize(chunk.len()));
        }
        Ok(file)
    }

    fn finish(mut self, chunks: &[Bytes]) -> Result<VerifiedCopy, RpcError> {
        let file = self.write(chunks)?;
        let Self { object, staging, hasher, reservation, .. } = self;
        let (digest, sums) = hasher.finish();
        digest.check(object.digest()).map_err(rejected)?;

        let failed = |error| disk::io_error("cannot write to", &staging, &error);
        state::store(file.as_file(), CopyState::Intact).map_err(failed)?;
        let write_sums = || {
            let mut file = create(&staging)?;
            file.as_file_mut().write_all(&sums)?;
            Ok(file.into_temp_path())
        };
        let sums = blocks::has_sums(object.size).then(write_sums).transpose().map_err(failed)?;
        Ok(VerifiedCopy { object, content: file.into_temp_path(), sums, reservation })
    }
}

impl VerifiedCopy {
    /// Returns what must be synced before the copy is installed.
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        self.sums.iter().chain([&self.content]).map(|path| path.to_path_buf()).collect()
    }

    /// See [`trued_model::storage_limit::Room::scarce_space`].
    pub(crate) fn scarce_space(&self) -> Option<ByteSize> {
        self.reservation.room().after_writing(self.object.size).scarce_space()
    }

    pub(super) fn persist(self, path: &Path) -> io::Result<()> {
        if let Some(sums) = self.sums {
            sums.persist(sums_path(path))?;
        }
        Ok(self.content.persist(path)?)
    }
}

fn create(staging: &Path) -> io::Result<NamedTempFile> {
    tempfile::Builder::new().prefix("lfs-").tempfile_in(staging)
}

fn rejected(reason: String) -> RpcError {
    RpcError::new(RpcErrorCode::Rejected, reason)
}
