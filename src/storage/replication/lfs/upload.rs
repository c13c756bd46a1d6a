//! Streams an LFS object to the replicas, and records it once a quorum has it on disk.
//!
//! An object is named by its hash, so uploads need no order and stay out of the push protocol.

use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep_until};
use trued_db::Database;
use trued_db::storage::lfs::copies::{self, RecordedUpload};
use trued_db::storage::{lfs, owners};
use trued_model::ByteSize;
use trued_model::humanize::format_size;
use trued_model::id::FileserverId;
use trued_model::lfs::LfsObject;
use trued_model::refusal::{Refusal, RefusalKind};
use trued_model::storage_limit;
use trued_model::wire::lfs::StoredCopy;
use trued_model::wire::{RpcErrorCode, calls};
use trued_model::write_gate::{LfsWrite, Permit};
use trued_object_store::StoreError;
use trued_rpc::CallError;
use trued_runtime::body::ByteStream;

use super::{LfsError, LfsReplica, LfsReplicas};
use crate::fanout::{FanoutError, fan_out, replica_sink};

/// How long a replica may lag behind a quorum. A repair then gives it the object.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// A replica that syncs a large object gets a further second for each of these.
const SYNCED_PER_SECOND: ByteSize = ByteSize::mib(100);

/// The results of sending an object.
#[derive(Default)]
pub(crate) struct Delivery<'a> {
    stored: Vec<(&'a LfsReplica, StoredCopy)>,
    failed: Vec<CallError>,
    /// What was wrong with the body.
    bad_body: Option<StoreError>,
}

impl Delivery<'_> {
    pub(crate) fn holders(&self) -> Vec<FileserverId> {
        self.stored.iter().map(|(replica, _)| replica.fileserver).collect()
    }

    /// Explains why fewer than `needed` replicas have the object.
    pub(crate) fn into_error(self, object: LfsObject, needed: usize) -> LfsError {
        if let Some(error) = self.bad_body {
            return error.into();
        }
        let rejections = || {
            self.failed.iter().filter_map(|error| match error {
                CallError::Rejected(rejection) => Some(rejection),
                _ => None,
            })
        };
        // A replica that has stored the content has shown that it is right.
        if self.stored.is_empty()
            && let Some(rejection) = rejections().find(|error| error.code == RpcErrorCode::Rejected)
        {
            return StoreError::Mismatch(rejection.message.clone()).into();
        }
        tracing::warn!(oid = %object.oid, errors = ?self.failed, "too few replicas stored an LFS object");
        // No retry helps then, and a disk that is really full has a health code of its own.
        if rejections().filter(|error| error.code == RpcErrorCode::DiskFull).count() >= needed {
            let size = format_size(object.size);
            let reason =
                format!("the object was not stored: the fileservers have no disk space for {size}");
            return Refusal::new(RefusalKind::OverLimit, reason).into();
        }
        Refusal::unavailable(format!(
            "the object was not stored: it needs {needed} replicas that are available and have disk \
             space; try again later"
        ))
        .into()
    }
}

impl LfsReplicas {
    /// Durably stores an object on a quorum, and records it.
    pub async fn upload(
        &self,
        db: &Database,
        permit: Permit<LfsWrite>,
        object: LfsObject,
        body: ByteStream,
    ) -> Result<(), LfsError> {
        let delivery = self.send(self.contacted(), self.quorum, object, body).await;
        let holders = delivery.holders();
        if holders.len() < self.quorum {
            self.discard(db, object, &delivery).await;
            return Err(delivery.into_error(object, self.quorum));
        }
        if let Err(error) = self.check_allowed(db, object, &delivery).await {
            self.discard(db, object, &delivery).await;
            return Err(error);
        }
        match copies::record_upload(db, permit, object, &holders).await? {
            RecordedUpload::Stored => Ok(()),
            RecordedUpload::Purged => Err(LfsError::Purged),
            RecordedUpload::NoQuorum => {
                self.discard(db, object, &delivery).await;
                let reason = "the object was not stored: the replicas have changed; try again";
                Err(Refusal::held(reason).into())
            }
        }
    }

    /// Streams an object to `targets`. Returns soon after `needed` of them have stored it, or as
    /// soon as that is impossible.
    pub(crate) async fn send<'a>(
        &self,
        targets: &'a [LfsReplica],
        needed: usize,
        object: LfsObject,
        body: ByteStream,
    ) -> Delivery<'a> {
        let mut sinks = Vec::new();
        let mut uploads = FuturesUnordered::new();
        for replica in targets {
            let (sink, stream) = replica_sink(replica.fileserver);
            sinks.push(sink);
            let upload = self.agents.upload_lfs_object(&replica.endpoint, self.id, object, stream);
            uploads.push(upload.map(move |result| (replica, result)).boxed());
        }
        let mut sending = fan_out(body, sinks, needed, STALL_TIMEOUT, object.size).boxed();
        let mut is_sent = false;
        let mut deadline = None;
        let mut delivery = Delivery::default();
        // Once the body is sent, every answer is awaited, so that each copy can be discarded.
        while !uploads.is_empty() && (is_sent || delivery.stored.len() + uploads.len() >= needed) {
            tokio::select! {
                biased;
                result = &mut sending, if !is_sent => {
                    is_sent = true;
                    delivery.bad_body = result.err().and_then(body_error);
                    if delivery.bad_body.is_some() {
                        break;
                    }
                }
                Some((replica, result)) = uploads.next() => match result {
                    Ok(copy) => delivery.stored.push((replica, copy)),
                    Err(error) => delivery.failed.push(error),
                },
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => break,
            }
            if delivery.stored.len() >= needed {
                let syncing =
                    Duration::from_secs(object.size.as_u64() / SYNCED_PER_SECOND.as_u64());
                deadline.get_or_insert(Instant::now() + STALL_TIMEOUT + syncing);
            }
        }
        // A client that is still sending would see a broken connection instead of the error.
        drop(uploads);
        if !is_sent {
            let result = tokio::time::timeout(STALL_TIMEOUT, sending).await;
            delivery.bad_body = result.ok().and_then(Result::err).and_then(body_error);
        }
        delivery
    }

    /// Refuses a new object whose purge the database has forgotten, or that takes the last space.
    async fn check_allowed(
        &self,
        db: &Database,
        object: LfsObject,
        delivery: &Delivery<'_>,
    ) -> Result<(), LfsError> {
        let copies = || delivery.stored.iter().map(|(_, copy)| copy);
        let is_purged = copies().filter(|copy| copy.has_purge_marker).count() >= self.quorum;
        // Space is scarce if no quorum has more.
        let mut spaces: Vec<_> = copies().map(|copy| copy.scarce_space).collect();
        spaces.sort_by_key(|space| (space.is_some(), std::cmp::Reverse(*space)));
        let scarce_space = spaces.into_iter().take(self.quorum).next_back().flatten();
        if (!is_purged && scarce_space.is_none()) || self.is_recorded(db, object).await? {
            return Ok(());
        }
        if is_purged {
            return Err(LfsError::Purged);
        }
        match scarce_space {
            Some(free)
                if owners::lacks_room(db, self.id, free.saturating_sub(object.size)).await? =>
            {
                Err(storage_limit::lack_of_room().into())
            }
            _ => Ok(()),
        }
    }

    /// Deletes the copies of a failed upload. Those of a recorded object are worth keeping.
    async fn discard(&self, db: &Database, object: LfsObject, delivery: &Delivery<'_>) {
        if delivery.stored.is_empty() || self.is_recorded(db, object).await.unwrap_or(true) {
            return;
        }
        let discards = delivery.stored.iter().filter_map(|(replica, copy)| {
            let receipt = copy.receipt.as_ref()?;
            Some(self.agents.send(calls::DiscardLfsUpload, &replica.endpoint, self.id, receipt))
        });
        join_all(discards).await;
    }

    async fn is_recorded(&self, db: &Database, object: LfsObject) -> trued_db::Result<bool> {
        Ok(!lfs::find(db, self.id, vec![object.oid.to_string()]).await?.is_empty())
    }
}

fn body_error(error: FanoutError) -> Option<StoreError> {
    match error {
        FanoutError::Interrupted(error) => Some(error.into()),
        FanoutError::TooLarge(size) => Some(StoreError::Mismatch(format!(
            "the content is longer than {} bytes",
            size.as_u64()
        ))),
        // Each replica reports its own error.
        FanoutError::NoReceivers => None,
    }
}
