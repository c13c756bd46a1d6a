//! Copies LFS objects from another agent, and checks those that are here.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_model::lfs::{LfsObject, LfsOid};
use trued_model::wire::lfs::{CopyLfsRequest, LfsCopy};
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_runtime::shutdown::failpoint;

use super::peer::PeerClient;
use crate::replica::lfs::VerifiedCopy;
use crate::replica::store::{OperationContext, ReplicaStore, SourceReplica};
use crate::traffic::bandwidth::BandwidthLimiter;
use crate::{disk, errors};

const CONCURRENT_DOWNLOADS: usize = 8;

/// Copies objects, and returns those that are now durable. They share their syncs, so nothing is
/// kept if this fails.
///
/// # Errors
/// Fails if this disk does, or if the source has delivered nothing.
pub async fn copy_lfs(
    store: &ReplicaStore,
    id: RepositoryId,
    source: &SourceReplica,
    request: &CopyLfsRequest,
    work: &OperationContext,
) -> Result<Vec<LfsOid>, RpcError> {
    store.lfs.require_replica(id)?;
    let transfer = Transfer {
        store,
        id,
        peer: PeerClient::new(store, source, &work.cancel),
        work,
        limit: BandwidthLimiter::new(request.bytes_per_second),
        received: AtomicU64::new(0),
        total: request.objects.iter().map(|object| object.size).sum(),
    };
    let downloads = stream::iter(request.objects.clone()).map(|object| transfer.download(object));
    let mut downloads = downloads.buffer_unordered(CONCURRENT_DOWNLOADS).boxed();
    let mut copies = Vec::new();
    let mut source_errors = Vec::new();
    while let Some(result) = downloads.next().await {
        match result {
            Ok(copy) => copies.push(copy),
            Err(error)
                if matches!(error.code, RpcErrorCode::SourceFailed | RpcErrorCode::Rejected) =>
            {
                source_errors.push(error);
            }
            Err(error) => return Err(error),
        }
        // A source that is down would otherwise make each object wait for its own timeout.
        if source_errors.len() >= 2 * CONCURRENT_DOWNLOADS {
            break;
        }
    }
    drop(downloads);
    if copies.is_empty() {
        return source_errors.pop().map_or(Ok(Vec::new()), Err);
    }

    let install = async {
        store.syncs.sync(id, copies.iter().flat_map(VerifiedCopy::paths).collect()).await?;
        failpoint("lfs.copied");
        let lfs = Arc::clone(&store.lfs);
        let directory = store.layout.lfs_objects(id);
        disk::blocking(move || {
            let oids = copies.iter().map(|copy| copy.object.oid).collect();
            copies.into_iter().try_for_each(|copy| lfs.install(id, copy).map(drop))?;
            disk::sync(&directory).map(|()| oids)
        })
        .await
    };
    work.wait_for("syncing LFS objects", install).await.ok_or_else(errors::cancelled)?
}

struct Transfer<'a> {
    store: &'a ReplicaStore,
    id: RepositoryId,
    peer: PeerClient<'a>,
    work: &'a OperationContext,
    limit: BandwidthLimiter,
    received: AtomicU64,
    total: ByteSize,
}

impl Transfer<'_> {
    async fn download(&self, object: LfsObject) -> Result<VerifiedCopy, RpcError> {
        let staged = self.store.stage_lfs(object)?;
        let body = self.peer.lfs_object(self.id, object).await?.and_then(|chunk| async {
            self.work.pace.pause().await;
            self.limit.acquire(chunk.len()).await;
            self.store.bandwidth.acquire(chunk.len()).await;
            let length = chunk.len() as u64;
            let received = self.received.fetch_add(length, Ordering::Relaxed) + length;
            self.work.report_bytes("copying LFS objects", ByteSize::new(received), self.total);
            Ok(chunk)
        });
        let mut body = body.boxed();
        let received = self.work.cancel.run_until_cancelled(staged.receive(&mut body)).await;
        received.ok_or_else(errors::cancelled)?
    }
}

/// Compares copies with their IDs, and returns those that exist.
pub async fn check_lfs(
    store: &ReplicaStore,
    id: RepositoryId,
    oids: Vec<LfsOid>,
    work: OperationContext,
) -> Result<Vec<LfsCopy>, RpcError> {
    let lfs = Arc::clone(&store.lfs);
    let runtime = tokio::runtime::Handle::current();
    disk::blocking(move || {
        let mut read = ByteSize::ZERO;
        let mut on_read = |length| {
            read += ByteSize::from_usize(length);
            work.report_bytes("checking LFS objects", read, ByteSize::ZERO);
            runtime.block_on(work.cancel.run_until_cancelled(work.pace.pause()));
            if work.cancel.is_cancelled() { Err(errors::cancelled()) } else { Ok(()) }
        };
        oids.into_iter().filter_map(|oid| lfs.check(id, oid, &mut on_read).transpose()).collect()
    })
    .await
}
