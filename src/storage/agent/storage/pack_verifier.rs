//! Finds the bit rot that fails clones and fetches, at a cost in proportion to them.
//!
//! `git upload-pack` copies pack data without checking it, so bit rot fails on the client while the
//! agent sees a success. Each response therefore earns its replica credit, and a replica whose
//! credit covers its size has its files verified at once. One clone pays for that. After a response
//! that does not, such as a shallow or abandoned clone, the response to its retry is inspected.
//!
//! Corruption flags the replica, which empties its fetch cache and sends its fetches to other
//! replicas. The deep check that follows decides whether to rebuild it. A corrupt derived file is
//! deleted instead, and the replica goes on serving.

use super::check_budget::{Check, CheckBudget, GIT_COST};
use super::shared_files::{Reuse, SharedFiles};
use super::{derived, disk, packs, replica_dir};
use crate::store::{BandwidthLimiter, ReplicaStore};
use futures::future::join_all;
use hashlink::{LinkedHashSet, LruCache};
use parking_lot::Mutex;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_git::io_error::read_error;
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Maximum number of expected retries and of queued checks.
const MAX_TRACKED: usize = 50_000;
/// Checks that run at a time, so that one large replica does not block the queue.
const CONCURRENCY: usize = 4;
/// Credit for starting git, which takes far longer than verifying this much.
const START_CREDIT: ByteSize = ByteSize::kib(128);

/// The hash of a canonical request.
type RequestHash = [u8; 32];

/// A response to a client's clone or fetch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PackResponse {
    pub(crate) repository: RepositoryId,
    pub(crate) request: Option<RequestHash>,
    pub(crate) bytes: ByteSize,
    /// Whether git produced it, and not the fetch cache.
    pub(crate) is_from_disk: bool,
    /// `false` if the client left early, as git does at the first corrupt object.
    pub(crate) has_ended: bool,
}

/// The checks that responses have earned.
#[derive(Debug)]
pub(crate) struct CheckQueue {
    /// The requests whose next response is inspected. `None` stands for any request.
    retries: Mutex<LruCache<(RepositoryId, Option<RequestHash>), ()>>,
    due: Mutex<LinkedHashSet<RepositoryId>>,
    queued: Notify,
}

impl Default for CheckQueue {
    fn default() -> Self {
        Self {
            retries: Mutex::new(LruCache::new(MAX_TRACKED)),
            due: Mutex::default(),
            queued: Notify::new(),
        }
    }
}

impl CheckQueue {
    /// Credits a response to its replica, whose `size` is zero if it is unknown. Returns whether
    /// that has queued a check.
    pub(crate) fn credit(
        &self,
        budget: &CheckBudget,
        response: &PackResponse,
        size: ByteSize,
    ) -> bool {
        let check = Check::Files(response.repository);
        // Without credit, the last check came after git had produced the cached response.
        if size == ByteSize::ZERO || !(response.is_from_disk || budget.has_credit(check)) {
            return false;
        }
        let start = if response.is_from_disk { START_CREDIT } else { ByteSize::ZERO };
        // The last response counts twice, because a clone lacks the indexes and hidden refs.
        let price = size.saturating_sub(response.bytes);
        budget.pay(check, start + response.bytes, price) && self.enqueue(response.repository)
    }

    /// Returns `false` if the queue is full.
    fn enqueue(&self, id: RepositoryId) -> bool {
        let mut due = self.due.lock();
        if due.len() >= MAX_TRACKED {
            return false;
        }
        // Unlike `insert`, this keeps the replica's place in the queue.
        due.replace(id);
        self.queued.notify_one();
        true
    }

    /// Has the retry of a response inspected. After an abandoned one, that is any next request,
    /// because a push may change what the client asks for.
    pub(crate) fn expect_retry(&self, response: &PackResponse) {
        let mut retries = self.retries.lock();
        retries.insert((response.repository, response.request), ());
        if !response.has_ended {
            retries.insert((response.repository, None), ());
        }
    }

    /// Returns whether a response that is about to start must be inspected.
    pub(crate) fn take_retry(&self, response: &PackResponse) -> bool {
        let mut retries = self.retries.lock();
        let same = retries.remove(&(response.repository, response.request));
        let any = retries.remove(&(response.repository, None));
        same.or(any).is_some()
    }

    async fn next(&self) -> RepositoryId {
        loop {
            if let Some(id) = self.due.lock().pop_front() {
                return id;
            }
            self.queued.notified().await;
        }
    }
}

/// Checks queued replicas until stopped.
pub(crate) async fn run(store: Arc<ReplicaStore>, stop: CancellationToken) {
    let workers = join_all((0..CONCURRENCY).map(|_| check_queued_replicas(&store)));
    stop.run_until_cancelled(workers).await;
}

async fn check_queued_replicas(store: &ReplicaStore) {
    loop {
        let id = store.pack_checks.next().await;
        match find_corrupt_file(store, id).await {
            Ok(None) => {}
            Ok(Some(file)) => {
                tracing::warn!(
                    repository.id = id.0,
                    file,
                    "pack checksum verification failed; flagging the replica"
                );
                store.inventory.flag_corrupt(id);
            }
            Err(error) => {
                tracing::debug!(repository.id = id.0, %error, "pack checksum verification skipped");
            }
        }
    }
}

/// Names the first pack or index that is unreadable or does not match its checksum. Git itself
/// notices a corrupt loose object, because it inflates those.
async fn find_corrupt_file(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<Option<String>, RpcError> {
    let unlimited = BandwidthLimiter::new(0);
    let replica = replica_dir::open(store, id).await?;
    let shared = SharedFiles::of(store, id, replica.format).await;
    if let Some(shared) = &shared {
        match shared.check(store, Reuse::Since(Instant::now()), &unlimited).await {
            Err(error) if error.code == RpcErrorCode::Corrupt => return Ok(Some(error.message)),
            result => result?,
        }
    }
    let root = replica.path.clone();
    for name in disk::blocking(move || files_with_checksums(&root)).await? {
        if shared.as_ref().is_some_and(|shared| shared.has_file(Path::new(&name))) {
            continue;
        }
        let path = replica.path.join(&name);
        if !is_corrupt(store, &path, replica.format).await {
            continue;
        }
        let root = replica.path.clone();
        let format = replica.format;
        // If that fails, the file is still there and condemns the replica.
        let _ = disk::blocking(move || derived::remove_corrupt(&root, format)).await;
        if !matches!(tokio::fs::try_exists(&path).await, Ok(false)) {
            return Ok(Some(name));
        }
        store.inventory.flag(id);
    }
    Ok(None)
}

/// Credits a query that walks history, and verifies the commit-graph if that pays for it, as each
/// query does up to about 70,000 commits. Fails if the graph is corrupt, because git would trust it
/// and silently walk the wrong history.
pub(crate) async fn check_commit_graph(
    store: &ReplicaStore,
    id: RepositoryId,
    replica: &Path,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    let root = replica.to_owned();
    let mut graphs = disk::blocking(move || Ok(derived::list_indexes(&root))).await?;
    graphs.retain(|file| file.path.ends_with("graph"));
    let price = graphs.iter().map(|file| file.bytes).sum();
    if !store.check_budget.pay(Check::CommitGraph(id), GIT_COST, price) {
        return Ok(());
    }
    for file in &graphs {
        if is_corrupt(store, &replica.join(&file.path), format).await {
            store.pack_checks.enqueue(id);
            return Err(RpcError::new(RpcErrorCode::Corrupt, format!("{} is corrupt", file.path)));
        }
    }
    Ok(())
}

async fn is_corrupt(store: &ReplicaStore, path: &Path, format: ObjectFormat) -> bool {
    match store.checksums.is_intact(path, format, &BandwidthLimiter::new(0)).await {
        Ok(is_intact) => !is_intact,
        // A repack may have deleted the file since it was listed.
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => read_error("cannot verify a file", &error).code == RpcErrorCode::Corrupt,
    }
}

/// Blocks.
fn files_with_checksums(replica: &Path) -> Result<Vec<String>, RpcError> {
    let mut files = packs::scan(replica)?.files;
    files.retain(|file| file.path.starts_with("objects/pack/"));
    files.extend(derived::list_indexes(replica));
    let paths = files.into_iter().map(|file| file.path);
    Ok(paths.filter(|path| path != derived::GRAPH_CHAIN).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SIZE: ByteSize = ByteSize::mib(500);
    const CLONE: PackResponse = PackResponse {
        repository: RepositoryId(1),
        request: Some([1; 32]),
        bytes: ByteSize::mib(450),
        is_from_disk: true,
        has_ended: true,
    };

    #[test]
    fn every_clone_from_the_disk_is_checked_and_none_from_the_cache() {
        let queue = CheckQueue::default();
        let budget = CheckBudget::default();
        for is_from_disk in [true, true, false, false, true] {
            assert_eq!(
                queue.credit(&budget, &PackResponse { is_from_disk, ..CLONE }, SIZE),
                is_from_disk
            );
        }
    }

    #[test]
    fn a_response_earns_one_inspection_of_its_retry() {
        let other = PackResponse { request: Some([2; 32]), ..CLONE };
        for has_ended in [true, false] {
            let queue = CheckQueue::default();
            queue.expect_retry(&PackResponse { has_ended, ..CLONE });
            assert_eq!(queue.take_retry(&other), !has_ended);
            assert!(queue.take_retry(&CLONE));
            assert!(!queue.take_retry(&CLONE));
        }
    }

    proptest! {
        #[test]
        fn checks_read_at_most_twice_what_clients_received(
            responses in prop::collection::vec((0..30_u32, any::<bool>()), 0..300)
        ) {
            let queue = CheckQueue::default();
            let budget = CheckBudget::default();
            let mut earned = ByteSize::ZERO;
            let mut spent = ByteSize::ZERO;
            for (exponent, is_from_disk) in responses {
                let bytes = ByteSize::new(1 << exponent);
                earned += bytes + bytes + START_CREDIT;
                if queue.credit(&budget, &PackResponse { bytes, is_from_disk, ..CLONE }, SIZE) {
                    spent += SIZE;
                }
                prop_assert!(spent <= earned);
            }
        }
    }
}
