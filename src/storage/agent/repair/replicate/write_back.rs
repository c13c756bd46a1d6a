//! Syncs the packs of a transfer while they arrive and are checked. The disk would otherwise be
//! idle until the replica is installed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trued_model::ByteSize;
use trued_model::wire::{ManifestFile, RpcError};

use crate::disk;

/// Smaller files, and fewer new bytes, are not worth a sync of their own.
const MIN_BYTES: ByteSize = ByteSize::mib(8);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Awaits `transfer`, which writes `files` below `root`. A failed sync takes precedence over its
/// result, because the next sync would succeed although the disk lacks the data.
pub(super) async fn during<T>(
    transfer: impl Future<Output = Result<T, RpcError>>,
    root: &Path,
    files: &[ManifestFile],
    received: impl Fn() -> ByteSize,
) -> Result<T, RpcError> {
    let is_large_pack = |file: &&ManifestFile| {
        file.bytes >= MIN_BYTES && Path::new(&file.path).extension() == Some("pack".as_ref())
    };
    let packs: Vec<PathBuf> =
        files.iter().filter(is_large_pack).map(|file| root.join(&file.path)).collect();
    if packs.is_empty() {
        return transfer.await;
    }

    let ended = CancellationToken::new();
    let sync = async {
        let mut synced = ByteSize::ZERO;
        while ended.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_some() {
            if received() >= synced + MIN_BYTES {
                synced = received();
                let packs = packs.clone();
                let sync_begun = move || {
                    packs.iter().filter(|pack| pack.exists()).try_for_each(|pack| disk::sync(pack))
                };
                disk::blocking(sync_begun).await?;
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
