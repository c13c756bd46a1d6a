//! Hashes and syncs the large packs of a transfer while they arrive. Doing either afterwards would
//! take as long as the download.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{ManifestFile, RpcError};

use crate::disk;
use crate::replica::file_checksums;

/// Smaller files, and fewer new bytes, are not worth a sync of their own.
const MIN_BYTES: ByteSize = ByteSize::mib(if cfg!(test) { 1 } else { 8 });
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The paths and final sizes of the packs.
pub(super) struct LargePacks(Vec<(PathBuf, ByteSize)>);

impl LargePacks {
    /// Selects them from the `files` that a transfer writes below `root`.
    pub(super) fn among(files: &[ManifestFile], root: &Path) -> Self {
        let large = files.iter().filter(|file| file.bytes >= MIN_BYTES);
        let mut packs: Vec<_> = large.map(|file| (root.join(&file.path), file.bytes)).collect();
        packs.retain(|(path, _)| path.extension() == Some("pack".as_ref()));
        Self(packs)
    }

    /// Returns the names of those that match their checksums, once all are complete.
    pub(super) async fn hash(&self, format: ObjectFormat) -> Vec<String> {
        let mut intact = Vec::new();
        for (path, size) in &self.0 {
            // The check of the other files repeats a failure, and reports it.
            if file_checksums::follow(path, size.as_u64(), format).await.unwrap_or(false) {
                intact.extend(path.file_name().map(|name| name.to_string_lossy().into_owned()));
            }
        }
        intact
    }

    /// Awaits `transfer`. A failed sync takes precedence over its result, because the next sync
    /// would succeed although the disk lacks the data.
    pub(super) async fn sync_during<T>(
        &self,
        transfer: impl Future<Output = Result<T, RpcError>>,
        received: impl Fn() -> ByteSize,
    ) -> Result<T, RpcError> {
        if self.0.is_empty() {
            return transfer.await;
        }
        let ended = CancellationToken::new();
        let sync = async {
            let mut synced = ByteSize::ZERO;
            while ended.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_some() {
                if received() >= synced + MIN_BYTES {
                    synced = received();
                    let mut begun: Vec<_> = self.0.iter().map(|(path, _)| path.clone()).collect();
                    disk::blocking(move || {
                        begun.retain(|path| path.exists());
                        disk::sync_paths(&begun)
                    })
                    .await?;
                }
            }
            Ok(())
        };
        let transfer = async {
            let _end_syncs = ended.drop_guard_ref();
            transfer.await
        };
        let (result, synced) = tokio::join!(transfer, sync);
        synced.and(result)
    }
}
