//! Coordinates a push, from the request to the status report.
//!
//! The router streams the pack to all replicas, opens the push in the database once a quorum is
//! ready, collects votes, commits if a quorum agrees, and records the outcome. Only then does it
//! report `ok`. Pushes that wait for the same repository take these steps together, as one batch.
//!
//! A client disconnect cancels a push that is not yet open; an open push always runs to completion.
//! An unknown outcome is never reported as `ok`. The caller is responsible for authorization.

use super::health_tracker::HealthTracker;
use crate::health_tracker::{LocalHealth, RequestOutcome};
use crate::push_recovery::{PushRecovery, RecoveryOutcome, RecoveryTimeouts};
use bytes::Bytes;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use trued_db::health::DatabaseState;
use trued_db::pushes::PushReplica;
use trued_db::{Database, repairs, repositories};
use trued_model::DurationMs;
use trued_model::checksum::ChecksumKey;
use trued_model::client::Client;
use trued_model::fleet::DiskState;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::rng::Rng;
use trued_planner::{Repair, library};
use trued_queue::ReconcileTrigger;
use trued_rpc::AgentClient;
use trued_runtime::body::ByteStream;
use trued_runtime::memory::MemoryBudget;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::PushMetrics;

mod access;
mod advertise;
mod batch;
pub mod commands;
mod commit;
mod deadline;
mod fanout;
pub mod pktline;
mod policy;
mod queue;
mod receive;
mod ref_update;
mod report;
mod snapshot;
mod undo;
mod upload;
mod waiting;

pub use access::{AccessCheck, AccessError};
pub use advertise::{advertise, advertise_empty};
pub use policy::pre_receive::{PreReceiveHook, PreReceiveSettings};
pub use queue::PushQueues;
pub use receive::first_push::{CreationFailure, receive_first_push};
pub use receive::{receive_pack, reject_unavailable};
pub use ref_update::{is_empty, list_refs, populate, set_head, update_refs, update_refs_with_pack};
pub use undo::{find_forced, undo};

/// Name of the repair with which workers recover pushes.
const RECOVERY_REPAIR: &str = "recover-push";

/// Error message while the database is down.
const DATABASE_DOWN_MESSAGE: &str = "pushes are unavailable: the database is down";

/// Returns the end of a message about a missed quorum, given the disks of the replicas that failed.
fn quorum_advice(disks: impl IntoIterator<Item = DiskState>) -> &'static str {
    match disks.into_iter().max() {
        Some(DiskState::Failing) => "a fileserver's disk is failing or read-only; tell an operator",
        Some(DiskState::Full) => {
            "a fileserver's disk is full; tell an operator (refs can still be deleted)"
        }
        _ => "try again",
    }
}

/// Push configuration.
#[derive(Debug, Clone)]
pub struct PushSettings {
    /// Refs that clients may not change: full names, or prefixes ending in `*`.
    pub protected: Vec<String>,
    /// Refs that are not advertised to clients and that clients cannot update.
    pub hidden_refs: HiddenRefs,
    /// Maximum pack size in bytes. 0 means unlimited.
    pub max_pack_size: u64,
    /// Maximum inflated size of a pushed object in bytes. 0 means unlimited.
    pub max_object_size: i64,
    /// Maximum total inflated size of the objects of a push in bytes. 0 means unlimited.
    pub max_inflated_size: i64,
    /// Size in bytes that a push may not grow a repository beyond. 0 means unlimited.
    pub max_repository_size: i64,
    /// Maximum number of ref updates in one push.
    pub max_ref_updates: usize,
    /// How long a push waits for earlier pushes, unless a slow one is still running.
    pub queue_timeout: Duration,
    /// Lease duration of an open push.
    pub lease: Duration,
    /// How long a replica that the quorum does not need may accept no data before it is dropped.
    pub stall_timeout: Duration,
    /// Timeout for listing a replica's refs.
    pub list_refs_timeout: Duration,
    /// Timeout for short agent calls, and idle timeout for the steps that wait for a disk.
    pub rpc_timeout: Duration,
    /// Idle timeout for an agent that is checking a pack.
    pub idle_timeout: Duration,
    /// Minimum wait for the remaining replicas after a quorum has responded.
    pub straggler_timeout: Duration,
    /// Interval between keepalives to a waiting client.
    pub keepalive_interval: Duration,
    /// How long to retry recording the outcome while the database is down.
    pub record_timeout: Duration,
}

impl Default for PushSettings {
    fn default() -> Self {
        Self {
            protected: Vec::new(),
            hidden_refs: HiddenRefs::default(),
            max_pack_size: 10 << 30,
            max_object_size: 100 << 20,
            max_inflated_size: 50 << 30,
            max_repository_size: 0,
            max_ref_updates: 100_000,
            queue_timeout: Duration::from_secs(30),
            lease: Duration::from_secs(20),
            stall_timeout: Duration::from_secs(10),
            list_refs_timeout: Duration::from_secs(30),
            rpc_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(15),
            straggler_timeout: Duration::from_secs(2),
            keepalive_interval: Duration::from_secs(5),
            record_timeout: Duration::from_secs(10),
        }
    }
}

/// Shared state and dependencies for coordinating pushes.
#[derive(Debug)]
pub struct PushCoordinator {
    /// The database, which serializes pushes.
    pub database: Database,
    /// Agent client with the router's credentials.
    pub agents: AgentClient,
    /// The fleet's checksum key.
    pub checksum_key: ChecksumKey,
    /// The router's name, recorded in its push rows.
    pub router: String,
    /// Push configuration.
    pub settings: PushSettings,
    /// The pre-receive hook, if configured.
    pub pre_receive_hook: Option<PreReceiveHook>,
    /// Triggers goal evaluation when a replica misses a push.
    pub reconcile_trigger: ReconcileTrigger,
    /// The router's fileserver health tracker, updated by pushes as well as reads.
    pub health_tracker: OnceLock<Arc<HealthTracker>>,
    /// The pushes that wait for each repository.
    pub queues: PushQueues,
    /// The budget for the commands, packs and advertisements of Git clients.
    pub memory: MemoryBudget,
    /// Push metrics.
    pub metrics: PushMetrics,
    /// Source of jitter.
    pub rng: Arc<Rng>,
    /// Tracks open pushes, so that shutdown waits for them.
    pub tasks: Shutdown,
}

impl PushCoordinator {
    /// Creates a coordinator for updates by the server, with default settings. It has no hook, and
    /// exports no metrics: those cover only client pushes.
    #[must_use]
    pub fn for_server(
        name: &str,
        database: Database,
        agents: AgentClient,
        checksum_key: ChecksumKey,
        rng: Arc<Rng>,
    ) -> Self {
        Self {
            database,
            agents,
            checksum_key,
            router: name.to_owned(),
            settings: PushSettings::default(),
            pre_receive_hook: None,
            reconcile_trigger: ReconcileTrigger::new(),
            health_tracker: OnceLock::new(),
            queues: PushQueues::default(),
            memory: MemoryBudget::process(),
            metrics: PushMetrics::default(),
            rng,
            tasks: Shutdown::new(),
        }
    }

    /// Recovers a repository's open push if its lease has expired or it matches `own`, an ID and
    /// epoch.
    async fn recover_push(
        &self,
        id: RepositoryId,
        own: Option<(i64, i64)>,
    ) -> trued_db::Result<RecoveryOutcome> {
        let (database, agents, timeouts) =
            (&self.database, &self.agents, self.recovery_timeouts(id).await?);
        let recovery =
            PushRecovery { database, agents, owner: &self.router, timeouts, progress: None };
        recovery.recover(id, own).await
    }

    /// Returns the recovery timeouts. The stall timeout matches that of workers: it comes from the
    /// repair definition stored in the database, or else the built-in one.
    async fn recovery_timeouts(&self, id: RepositoryId) -> trued_db::Result<RecoveryTimeouts> {
        let definitions = repairs::definitions(&self.database).await?;
        let stored = definitions
            .get(RECOVERY_REPAIR)
            .and_then(|text| Repair::parse(RECOVERY_REPAIR, RECOVERY_REPAIR, text).ok());
        let repair = stored.or_else(|| library::shipped().ok()?.get(RECOVERY_REPAIR).cloned());
        let bytes = repositories::by_id(&self.database, id).await?.map_or(0, |row| row.bytes);
        let deadline_ms =
            repair.and_then(|repair| u64::try_from(repair.deadline.for_bytes(bytes)).ok());
        let stall_timeout = deadline_ms.map(Duration::from_millis);
        let PushSettings { lease, straggler_timeout, .. } = self.settings;
        Ok(RecoveryTimeouts {
            lease,
            straggler: straggler_timeout,
            stall: stall_timeout,
            ..RecoveryTimeouts::default()
        })
    }

    /// Returns why the database cannot accept pushes, according to the pool monitor. This rejects
    /// pushes before the upload, and the monitor has already logged the cause.
    fn database_unavailable(&self) -> Option<&'static str> {
        match self.database.health().state {
            DatabaseState::Available => None,
            DatabaseState::ReadOnly { .. }
            | DatabaseState::WaitingForStandby { .. }
            | DatabaseState::Unwritable { .. } => {
                Some("pushes are unavailable: the database is not writable")
            }
            DatabaseState::Down { .. } => Some(DATABASE_DOWN_MESSAGE),
        }
    }

    /// Returns whether this router has marked the replica's fileserver offline.
    fn is_offline(&self, replica: &PushReplica) -> bool {
        let now = tokio::time::Instant::now();
        self.health_tracker.get().is_some_and(|health_tracker| {
            health_tracker.snapshot(replica.id, now).health == LocalHealth::Offline
        })
    }

    /// Records the result of a push request to a replica in the metrics and the health tracker.
    fn record_try(&self, replica: &PushReplica, outcome: &str, result: RequestOutcome) {
        self.metrics.uploaded(outcome);
        if let Some(health_tracker) = self.health_tracker.get() {
            health_tracker.begin(replica.id, &replica.endpoint).end(result);
        }
    }

    fn lease_ms(&self) -> DurationMs {
        DurationMs::try_from(self.settings.lease.as_millis()).unwrap_or(DurationMs::MAX)
    }
}

/// An authorized push.
#[derive(Debug, Clone)]
pub struct PushContext {
    /// The target repository.
    pub repository: RepositoryId,
    /// The authorized user and its address.
    pub client: Client,
    /// Runs just before the commit. `None` if the client's access cannot be withdrawn.
    pub access_check: Option<Arc<dyn AccessCheck>>,
}

/// The reply to a `git-receive-pack` request. Rejected refs are part of the report, not errors.
pub struct PushResult {
    /// Pkt-lines for the client: keepalives while the push runs, then the status report. Never
    /// empty.
    pub report: ByteStream,
}

impl std::fmt::Debug for PushResult {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PushResult").finish_non_exhaustive()
    }
}

impl PushResult {
    /// Wraps a report that is already final and so needs no keepalives.
    fn complete(report: impl Into<Bytes>) -> Self {
        let report: Bytes = report.into();
        Self { report: Box::pin(futures::stream::iter([Ok(report)])) }
    }
}

/// Why no advertisement or status report can be sent. The request changed no ref.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    /// The repository does not exist or was removed.
    #[error("repository not found")]
    NotFound,
    /// The request stream failed before its end.
    #[error("the push was interrupted")]
    Interrupted,
    /// The client uploaded too slowly. The message names the limit.
    #[error("{0}")]
    TooSlow(String),
    /// The request is not a valid `git-receive-pack` request.
    #[error("{0}")]
    Malformed(String),
    /// The commands exceed the size limit.
    #[error("{0}")]
    TooLarge(String),
    /// Pushes are temporarily unavailable, and the client may retry.
    #[error("{0}")]
    Unavailable(String),
}

impl PushError {
    /// Converts the failure of a request body.
    fn from_body(error: &std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::TimedOut => Self::TooSlow(error.to_string()),
            _ => Self::Interrupted,
        }
    }
}

#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;
