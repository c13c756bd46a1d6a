//! Resources shared by the agent's modules: paths, git, keys, disk space and the inventory.

pub(crate) mod check_budget;
pub(crate) mod check_queue;
pub(crate) mod index_inbox;
pub(crate) mod pack_counts;
pub(crate) mod ref_checks;
pub(crate) mod shared_reads;
mod waiting_forks;

use super::base::BaseCache;
use super::fetch_cache::{FetchCache, Scope};
use super::file_checksums::FileChecksums;
use super::inventory::{ChangedFiles, Fingerprint, Inventory, TrackedChange};
use super::lfs::{LfsCopies, StagedCopy};
use super::pack_checker::{PackChecker, PackCheckerMode};
use super::peer_connector::PeerConnector;
use super::pins::PackPins;
use super::ref_cache::RefCache;
use super::space::{Reservation, SpaceTracker};
use super::transfer_pins::TransferPins;
use crate::disk::layout::RootLayout;
use crate::disk::shared_syncs::SharedSyncs;
use crate::traffic::bandwidth::BandwidthLimiter;
use crate::traffic::pace::Pace;
use check_budget::CheckBudget;
use check_queue::CheckQueue;
use index_inbox::IndexInbox;
use pack_counts::PackCounts;
use ref_checks::RefChecks;
use shared_reads::SharedReads;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use trued_git::Git;
use trued_git::io_error::is_transient;
use trued_model::ByteSize;
use trued_model::checksum::ChecksumKey;
use trued_model::grant::{Credentials, Endpoint};
use trued_model::humanize::format_size;
use trued_model::id::RepositoryId;
use trued_model::lfs::LfsObject;
use trued_model::wire::{OperationProgress, RpcError, RpcErrorCode};
use waiting_forks::WaitingForks;

/// Maximum number of replicas whose packs are merged at the same time.
pub(crate) const MAX_MERGES: u32 = 4;

/// An agent's root directory and the resources for working on it. Shared by all requests.
#[derive(Debug)]
pub struct ReplicaStore {
    pub layout: RootLayout,
    /// Runs git for repairs, imports and maintenance.
    pub git: Git,
    /// Runs git on a client's input, with a lower memory limit.
    pub(crate) client_git: Git,
    pub key: ChecksumKey,
    pub fleet: String,
    pub fileserver: String,
    /// The agent's TLS identity, and its clients for reading from other agents.
    pub(crate) peers: PeerConnector,
    pub(crate) inventory: Arc<Inventory>,
    /// Cached responses. Every write to a replica must invalidate them.
    pub(crate) cache: Arc<FetchCache>,
    /// The ref checksums of recently pushed replicas.
    pub(crate) refs: Arc<RefCache>,
    /// What reads need to tell a later push from damage.
    pub(crate) ref_checks: RefChecks,
    pub(crate) space: Arc<SpaceTracker>,
    /// Shared with the epoch registry, which knows when a push waits for a writer.
    pub(crate) syncs: Arc<SharedSyncs>,
    pub(crate) lfs: Arc<LfsCopies>,
    /// The bases that new replicas link.
    pub(crate) bases: Arc<BaseCache>,
    pub(crate) waiting_forks: WaitingForks,
    /// Pack pins of current readers.
    pub(crate) pins: Arc<PackPins>,
    /// Leases of the transfers that copy files from this agent.
    pub(crate) transfer_pins: TransferPins,
    pub(crate) index_inbox: IndexInbox,
    /// Replicas that served reads and need their pack checksums verified.
    pub(crate) pack_checks: CheckQueue,
    pub(crate) check_budget: CheckBudget,
    pub(crate) checksums: FileChecksums,
    /// When the files that forks share were last verified.
    pub(crate) shared_reads: SharedReads,
    /// Checks small pushes and merges small packs without git.
    pub(crate) pack_checker: Arc<PackChecker>,
    pub(crate) pack_counts: PackCounts,
    /// Limits the concurrent merges of small packs.
    pub(crate) merge_permits: Semaphore,
    /// Bandwidth limit shared by all transfers.
    pub(crate) bandwidth: Arc<BandwidthLimiter>,
    /// Severities of fsck messages for pushed objects, in git's syntax. Empty means git's defaults.
    pub(crate) fsck: String,
}

impl ReplicaStore {
    /// Creates a store for the fileserver named in the credentials. `capacity` limits the bytes
    /// that it may use.
    ///
    /// # Errors
    /// Fails if the secret key is malformed, the checksum key is missing or TLS cannot be
    /// initialized.
    pub fn new(
        layout: RootLayout,
        git: Git,
        credentials: &Credentials,
        capacity: Option<ByteSize>,
    ) -> Result<Self, String> {
        let key = credentials.checksum_key.clone().ok_or("the checksum key is missing")?;
        let peers = PeerConnector::new(credentials)
            .map_err(|error| format!("cannot initialize TLS: {error:#}"))?;

        let inventory = Inventory::new(layout.clone());
        let cache = FetchCache::new(layout.root().to_owned());
        inventory.invalidate_on_change(Arc::clone(&cache));
        let space =
            Arc::new(SpaceTracker::new(layout.root().to_owned(), capacity, Arc::clone(&inventory)));

        let fleet = credentials.fleet.clone();
        let fileserver = credentials.component.name.clone();
        Ok(Self {
            bases: Arc::new(BaseCache::new(layout.clone())),
            lfs: Arc::new(LfsCopies::new(layout.clone(), Arc::clone(&inventory))),
            waiting_forks: WaitingForks::new(),
            layout,
            client_git: git.clone(),
            git,
            key,
            fleet,
            fileserver,
            peers,
            refs: inventory.ref_cache(),
            ref_checks: RefChecks::default(),
            inventory,
            cache,
            space,
            syncs: Arc::default(),
            pins: Arc::default(),
            transfer_pins: TransferPins::default(),
            index_inbox: IndexInbox::default(),
            pack_checks: CheckQueue::default(),
            check_budget: CheckBudget::default(),
            checksums: FileChecksums::default(),
            shared_reads: SharedReads::default(),
            pack_checker: Arc::new(PackChecker::new(PackCheckerMode::Threads, None)),
            pack_counts: PackCounts::default(),
            merge_permits: Semaphore::new(MAX_MERGES as usize),
            bandwidth: Arc::new(BandwidthLimiter::new(0)),
            fsck: String::new(),
        })
    }

    /// Limits each git process that serves a client to `per_client`, unless that is 0. Other
    /// processes must handle whatever was imported, so they may use `available` if that is more.
    pub(crate) fn limit_git_memory(&mut self, per_client: ByteSize, available: ByteSize) {
        if per_client > ByteSize::ZERO {
            self.client_git = self.git.clone().with_memory_limit(Some(per_client));
            self.git = self.git.clone().with_memory_limit(Some(per_client.max(available)));
        }
    }

    /// Names the memory limit of [`Self::client_git`] for error messages, if there is one.
    pub(crate) fn client_memory_limit(&self) -> Option<String> {
        let limit = self.client_git.memory_limit()?;
        Some(format!("agent.max_git_memory ({})", format_size(limit)))
    }

    /// Reserves disk space until the result is dropped.
    ///
    /// # Errors
    /// Returns [`RpcErrorCode::DiskFull`] with the space totals.
    pub fn reserve(&self, bytes: ByteSize) -> Result<Reservation, RpcError> {
        self.space.reserve(bytes)
    }

    /// Reserves space for a whole LFS object, so that a full disk refuses it at once.
    pub(crate) fn stage_lfs(&self, object: LfsObject) -> Result<StagedCopy, RpcError> {
        Ok(StagedCopy::new(object, self.layout.staging(), self.reserve(object.size)?))
    }

    /// Records that the agent modified or removed this repository, making its current state the
    /// expected one. Returns the resulting inventory generation.
    ///
    /// During a verification this accepts nothing. The server accepts the fingerprint taken at the
    /// start once the verification completes.
    pub async fn record_write(&self, id: RepositoryId) -> i64 {
        let inventory = Arc::clone(&self.inventory);
        self.update_inventory(id, move || inventory.record_write(id)).await
    }

    /// Records the replica's size after a repack. External changes stay flagged.
    pub async fn record_repack(&self, id: RepositoryId) {
        let inventory = Arc::clone(&self.inventory);
        self.update_inventory(id, move || inventory.record_size(id).map(|()| 0)).await;
    }

    /// Starts a change to these files, which becomes expected when the result is dropped.
    ///
    /// # Errors
    /// Returns `Busy` or `Failed` if the files cannot be inspected.
    pub(crate) async fn begin_change(
        &self,
        id: RepositoryId,
        files: ChangedFiles,
    ) -> Result<TrackedChange, RpcError> {
        let inventory = Arc::clone(&self.inventory);
        let change = trued_runtime::blocking::run(move || inventory.begin_change(id, files)).await;
        change.map_err(io::Error::other).flatten().map_err(|error| {
            let code = if is_transient(&error) { RpcErrorCode::Busy } else { RpcErrorCode::Failed };
            RpcError::new(code, format!("cannot inspect repository {id}: {error}"))
        })
    }

    /// Accepts `fingerprint` as the expected state. Returns the generation up to which the
    /// `changed` flag is resolved.
    pub async fn accept(&self, id: RepositoryId, fingerprint: Fingerprint) -> i64 {
        let inventory = Arc::clone(&self.inventory);
        self.update_inventory(id, move || inventory.accept(id, fingerprint)).await
    }

    /// Invalidates the cache and runs an inventory update. A failure is only logged, because the
    /// scan will detect the change and trigger a verification.
    async fn update_inventory(
        &self,
        id: RepositoryId,
        update: impl FnOnce() -> io::Result<i64> + Send + 'static,
    ) -> i64 {
        self.cache.invalidate(id, Scope::Objects);
        self.refs.expire(id);
        self.pack_counts.forget(id);
        match trued_runtime::blocking::run(update).await.map_err(io::Error::other).flatten() {
            Ok(generation) => generation,
            Err(error) => {
                tracing::warn!(
                    repository.id = id.0,
                    %error,
                    "cannot record repository fingerprint"
                );
                0
            }
        }
    }
}

/// A source replica on another agent, and the grant for reading it.
#[derive(Debug, Clone)]
pub struct SourceReplica {
    pub endpoint: Endpoint,
    /// Grant header to send, forwarded unchanged from the request.
    pub grant: String,
}

/// Cancellation token and progress callback of a long operation.
#[derive(Clone)]
pub struct OperationContext {
    /// Cancelled on client disconnect, a higher epoch or shutdown. The operation must then kill its
    /// git processes, clean up its staging files and return `Cancelled`.
    pub cancel: CancellationToken,
    pub progress: Arc<dyn Fn(OperationProgress) + Send + Sync>,
    pub(crate) pace: Pace,
}

impl OperationContext {
    /// Returns a context whose work never pauses for clients.
    pub(crate) fn new(
        cancel: CancellationToken,
        progress: Arc<dyn Fn(OperationProgress) + Send + Sync>,
    ) -> Self {
        Self { cancel, progress, pace: Pace::default() }
    }

    /// Waits between two slices of a throttled git process.
    pub(crate) async fn pause_git(&self, phase: &str, run_time: Duration) {
        self.report(format!("{phase}: {:.1} s", run_time.as_secs_f64()));
        self.pace.pause().await;
    }

    /// Reports a phase that has no byte count.
    pub(crate) fn report(&self, phase: impl Into<String>) {
        self.report_bytes(phase, ByteSize::ZERO, ByteSize::ZERO);
    }

    /// Reports that `bytes` of `total` are done. `total` is zero if it is unknown.
    pub(crate) fn report_bytes(&self, phase: impl Into<String>, bytes: ByteSize, total: ByteSize) {
        (self.progress)(OperationProgress { phase: phase.into(), bytes, total });
    }

    /// Awaits a phase that has no measure of progress, and reports its duration so that the caller
    /// does not take it for stalled. Returns `None` if the operation is cancelled.
    pub(crate) async fn wait_for<F: Future>(&self, phase: &str, pending: F) -> Option<F::Output> {
        let mut pending = std::pin::pin!(self.cancel.run_until_cancelled(pending));
        let mut seconds = 0_u64;
        loop {
            if let Ok(output) = tokio::time::timeout(Duration::from_secs(1), &mut pending).await {
                return output;
            }
            seconds += 1;
            self.report(format!("{phase}: {seconds} s"));
        }
    }

    /// Returns a callback that reports git's CPU time as progress, for phases without a byte count.
    /// Such a phase can take minutes, and the caller cancels operations whose progress stays
    /// unchanged for that long.
    pub(crate) fn cpu_progress(&self, phase: &'static str) -> impl Fn(Duration) + Send + Sync + '_ {
        self.cpu_progress_after(phase, ByteSize::ZERO, ByteSize::ZERO)
    }

    /// Like [`Self::cpu_progress`], and keeps reporting the byte counts of an earlier phase.
    pub(crate) fn cpu_progress_after(
        &self,
        phase: &'static str,
        bytes: ByteSize,
        total: ByteSize,
    ) -> impl Fn(Duration) + Send + Sync + '_ {
        move |cpu_time| {
            let seconds = cpu_time.as_secs_f64();
            self.report_bytes(format!("{phase}, {seconds:.2} s CPU time"), bytes, total);
        }
    }
}
