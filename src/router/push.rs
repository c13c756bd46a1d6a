//! Coordinates a push over smart HTTP, from the request to the status report.
//!
//! The router streams the pack to all replicas, opens the push in the database once a quorum is
//! ready, collects votes, commits if a quorum agrees, and records the outcome. Only then does it
//! report `ok`. A client disconnect cancels a push that is not yet open; an open push always runs
//! to completion. An unknown outcome is never reported as `ok`. The caller is responsible for
//! authorization.

use super::detector::{RequestOutcome, LocalHealth};
use super::route_cache::RouteCache;
use super::health_tracker::HealthTracker;
use trued_runtime::body::ByteStream;
use trued_config::PushConfig;
use trued_db::pushes::PushReplica;
use trued_db::health::DatabaseState;
use trued_db::{Database, repairs, repositories};
use trued_rpc::AgentClient;
use trued_model::rng::Rng;
use trued_model::checksum::ChecksumKey;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_queue::ReconcileTrigger;
use trued_planner::{Repair, library};
use trued_replication::push_recovery::{RecoveryTimeouts as SettleBounds, RecoveryOutcome as Settled, PushRecovery};
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::PushMetrics;
use bytes::Bytes;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

mod advertise;
pub mod commands;
mod fanout;
mod write_queue;
mod ref_update;
pub mod pktline;
mod policy;
mod upload;
mod receive;
mod report;
mod commit;
mod snapshot;

pub use advertise::{advertise, advertise_empty};
pub use ref_update::{update_refs, is_empty, populate, set_head};
pub use policy::pre_receive::PreReceiveHook;
pub use receive::{receive_pack, reject_unavailable};

/// Name of the repair with which workers recover pushes.
const RECOVERY_REPAIR: &str = "settle";

/// Error message while the database is down.
const DATABASE_DOWN_MESSAGE: &str = "pushes are unavailable: the database is down";

/// Push configuration.
#[derive(Debug, Clone)]
pub struct PushSettings {
    /// Refs that clients may not change: full names, or prefixes ending in `*`.
    pub protected: Vec<String>,
    /// Refs that are not advertised to clients and that clients cannot update.
    pub hidden_refs: HiddenRefs,
    /// Maximum pack size in bytes. 0 means unlimited.
    pub max_pack_size: u64,
    /// Maximum number of ref updates in one push.
    pub max_ref_updates: usize,
    /// How long a push waits for earlier pushes.
    pub queue_timeout: Duration,
    /// Lease duration of an open push.
    pub lease: Duration,
    /// How long a replica may accept no data before it is dropped.
    pub stall_timeout: Duration,
    /// Timeout for listing a replica's refs.
    pub list_refs_timeout: Duration,
    /// Timeout for short agent calls.
    pub rpc_timeout: Duration,
    /// Idle timeout for an agent that is checking a pack.
    pub idle_timeout: Duration,
    /// How long to wait for the remaining replicas after a quorum has responded.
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

impl PushSettings {
    /// Builds the settings from the configuration.
    #[must_use]
    pub fn from_config(config: &PushConfig) -> Self {
        Self {
            protected: config.protected.clone(),
            max_pack_size: u64::try_from(config.max_pack_size).unwrap_or(0),
            max_ref_updates: config.max_ref_updates,
            queue_timeout: config.queue_timeout,
            lease: config.lease,
            stall_timeout: config.stall_timeout,
            ..Self::default()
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
    /// The router's route cache, invalidated when a replica misses a push.
    pub route_cache: OnceLock<Arc<RouteCache>>,
    /// The router's fileserver health tracker, updated by pushes as well as reads.
    pub health_tracker: OnceLock<Arc<HealthTracker>>,
    /// Push metrics.
    pub metrics: PushMetrics,
    /// Source of jitter.
    pub rng: Arc<Rng>,
    /// Tracks open pushes, so that shutdown waits for them.
    pub tasks: Shutdown,
}

impl PushCoordinator {
    /// Recovers a repository's open push if its lease has expired or it matches `own`, an ID and
    /// epoch.
    async fn recover_push(&self, id: RepositoryId, own: Option<(i64, i64)>) -> trued_db::Result<Settled> {
        let (database, agents, timeouts) = (&self.database, &self.agents, self.recovery_timeouts(id).await?);
        let recovery = PushRecovery { database, agents, owner: &self.router, timeouts, progress: None };
        recovery.recover(id, own).await
    }

    /// Returns the recovery timeouts. The stall timeout matches that of workers: it comes from the
    /// repair definition stored in the database, or else the built-in one.
    async fn recovery_timeouts(&self, id: RepositoryId) -> trued_db::Result<SettleBounds> {
        let texts = repairs::definitions(&self.database).await?;
        let stored = texts.get(RECOVERY_REPAIR).and_then(|text| Repair::parse(RECOVERY_REPAIR, RECOVERY_REPAIR, text).ok());
        let repair = stored.or_else(|| library::shipped().ok()?.get(RECOVERY_REPAIR).cloned());
        let bytes = repositories::by_id(&self.database, id).await?.map_or(0, |row| row.bytes);
        let deadline_ms = repair.and_then(|repair| u64::try_from(repair.deadline.for_bytes(bytes)).ok());
        let stall_timeout = deadline_ms.map(Duration::from_millis);
        let PushSettings { lease, straggler_timeout, .. } = self.settings;
        Ok(SettleBounds { lease, straggler: straggler_timeout, stall: stall_timeout, ..SettleBounds::default() })
    }

    /// Returns why the database cannot accept pushes, according to the pool monitor. This rejects
    /// pushes before the upload, and the monitor has already logged the cause.
    fn database_unavailable(&self) -> Option<&'static str> {
        match self.database.health().state {
            DatabaseState::Available => None,
            DatabaseState::ReadOnly { .. } | DatabaseState::WaitingForStandby { .. } | DatabaseState::Unwritable { .. } => {
                Some("pushes are unavailable: the database is not writable")
            }
            DatabaseState::Down { .. } => Some(DATABASE_DOWN_MESSAGE),
        }
    }

    /// Returns whether this router has marked the replica's fileserver offline.
    fn is_offline(&self, replica: &PushReplica) -> bool {
        let now = tokio::time::Instant::now();
        self.health_tracker.get().is_some_and(|health_tracker| health_tracker.snapshot(replica.id, now).health == LocalHealth::Offline)
    }

    /// Records the result of a push request to a replica in the metrics and the health tracker.
    fn record_try(&self, replica: &PushReplica, outcome: &str, result: RequestOutcome) {
        self.metrics.uploaded(outcome);
        if let Some(health_tracker) = self.health_tracker.get() {
            health_tracker.begin(replica.id, &replica.endpoint).end(result);
        }
    }

    fn lease_ms(&self) -> i64 {
        i64::try_from(self.settings.lease.as_millis()).unwrap_or(i64::MAX)
    }
}

/// An authorized push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushContext {
    /// The target repository.
    pub repository: RepositoryId,
    /// The user name returned by the authorizer.
    pub pusher: String,
}

/// The HTTP response to a push request.
pub struct PushResponse {
    /// HTTP status code.
    pub status: u16,
    /// Content type.
    pub content_type: &'static str,
    /// Response body. Never empty.
    pub body: ByteStream,
}

impl std::fmt::Debug for PushResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PushResponse {{ {} {} }}", self.status, self.content_type)
    }
}

impl PushResponse {
    fn complete(status: u16, content_type: &'static str, body: impl Into<Bytes>) -> Self {
        let body: Bytes = body.into();
        Self { status, content_type, body: Box::pin(futures::stream::iter([Ok(body)])) }
    }

    /// Builds a plain-text response, for when no status report is possible.
    fn plain_text(status: u16, message: &str) -> Self {
        Self::complete(status, "text/plain; charset=utf-8", format!("{message}\n"))
    }
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
