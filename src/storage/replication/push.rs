//! Coordinates a push, from the request to the status report.
//!
//! The router streams the pack to all replicas, opens the push in the database once a quorum is
//! ready, collects votes, commits if a quorum agrees, and records the outcome. Only then does it
//! report `ok`. Pushes that wait for the same repository take these steps together, as one batch.
//!
//! A client disconnect cancels a push that is not yet open; an open push always runs to completion.
//! An unknown outcome is never reported as `ok`. The caller is responsible for authorization.

use crate::failure_detector::{CallOutcome, LocalHealth};
use crate::health_tracker::HealthTracker;
use crate::metrics::{PushMetrics, UploadLabel};
use crate::push_recovery::{PushRecovery, RecoveryOutcome, RecoveryTimeouts};
use bytes::Bytes;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use trued_db::Database;
use trued_db::engine::health::DatabaseState;
use trued_db::reconcile::revisions;
use trued_db::serving::pushes::{OwnPush, PushReplica};
use trued_db::storage::repositories;
use trued_model::ByteSize;
use trued_model::checksum::ChecksumKey;
use trued_model::client::Client;
use trued_model::fleet::DiskState;
use trued_model::id::RepositoryId;
use trued_model::rng::Rng;
use trued_notify::ReconcileTrigger;
use trued_rpc::AgentClient;
use trued_runtime::body::ByteStream;
use trued_runtime::memory::MemoryBudget;
use trued_runtime::shutdown::Shutdown;

mod access;
mod advertise;
mod batch;
pub mod commands;
mod commit;
mod deadline;
pub(crate) mod forking;
mod lfs_pointers;
mod limits;
mod outcome;
mod policy;
mod queue;
mod queue_step;
mod receive;
mod ref_update;
mod repeats;
mod report;
mod rules;
mod settings;
mod snapshot;
mod task;
mod undo;
mod upload;
mod waiting;

pub use access::{AccessCheck, access_revoked, authorizer_unavailable};
pub use advertise::{advertise, advertise_empty};
pub use policy::hook_health::HookHealth;
pub use policy::pre_receive::PreReceiveHook;
pub use queue::PushQueues;
pub use receive::first_push::receive_first_push;
pub use receive::submit::{Submission, submit};
pub use receive::{receive_pack, reject_unavailable};
pub use ref_update::{is_empty, list_refs, populate, set_head, update_refs, update_refs_with_pack};
pub use repeats::earlier_update;
pub use rules::BranchRuleCache;
pub use settings::PushSettings;
pub use undo::{find_forced, undo};

/// Error message while the database is down.
const DATABASE_DOWN_MESSAGE: &str = "pushes are unavailable: the database is down";
/// Error for a database that is behind the replicas. A push cannot resolve this.
const DATABASE_BEHIND_MESSAGE: &str = "the replicas of this repository are ahead of the \
    database: pushes are blocked until the database is rolled forward; try again (DATABASE_BEHIND)";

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

/// Returns how long the recovery of a push may make no progress, given the text of the repair
/// `recover-push` in force and the repository's size.
pub type RecoveryDeadline = fn(Option<&str>, ByteSize) -> Option<Duration>;

/// Shared state and dependencies for coordinating pushes.
#[derive(Debug)]
pub struct PushCoordinator {
    /// The database, which serializes pushes.
    pub database: Database,
    /// Agent client with the router's credentials.
    pub agents: AgentClient,
    pub checksum_key: ChecksumKey,
    /// The router's name, recorded in its push rows.
    pub router: String,
    pub settings: PushSettings,
    pub pre_receive_hook: Option<PreReceiveHook>,
    /// Gives recovery the same deadline here as on a worker.
    pub recovery_deadline: RecoveryDeadline,
    /// Triggers goal evaluation when a replica misses a push.
    pub reconcile_trigger: ReconcileTrigger,
    /// The router's fileserver health tracker, updated by pushes as well as reads.
    pub health_tracker: OnceLock<Arc<HealthTracker>>,
    /// The pushes that wait for each repository.
    pub queues: PushQueues,
    pub branch_rules: BranchRuleCache,
    /// The budget for the commands, packs and advertisements of Git clients.
    pub memory: MemoryBudget,
    pub metrics: PushMetrics,
    /// Source of jitter.
    pub rng: Arc<Rng>,
    /// Tracks open pushes, so that shutdown waits for them.
    pub tasks: Shutdown,
}

impl PushCoordinator {
    /// Creates a coordinator for updates by the server, with default settings. It has no hook, and
    /// exports no metrics: those cover only client pushes.
    pub fn for_server(
        name: &str,
        database: Database,
        agents: AgentClient,
        checksum_key: ChecksumKey,
        recovery_deadline: RecoveryDeadline,
        rng: Arc<Rng>,
    ) -> Self {
        Self {
            database,
            agents,
            checksum_key,
            router: name.to_owned(),
            settings: PushSettings::default(),
            pre_receive_hook: None,
            recovery_deadline,
            reconcile_trigger: ReconcileTrigger::new(),
            health_tracker: OnceLock::new(),
            queues: PushQueues::default(),
            branch_rules: BranchRuleCache::default(),
            memory: MemoryBudget::process(),
            metrics: PushMetrics::default(),
            rng,
            tasks: Shutdown::new(),
        }
    }

    /// Recovers a repository's open push if its lease has expired or it matches `own`.
    async fn recover_push(
        &self,
        id: RepositoryId,
        own: Option<OwnPush>,
    ) -> trued_db::Result<RecoveryOutcome> {
        let database = &self.database;
        let agents = &self.agents;
        let timeouts = self.recovery_timeouts(id).await?;
        let recovery =
            PushRecovery { database, agents, owner: &self.router, timeouts, progress: None };
        recovery.recover(id, own).await
    }

    async fn recovery_timeouts(&self, id: RepositoryId) -> trued_db::Result<RecoveryTimeouts> {
        let repair = revisions::active_text(&self.database, "repairs/recover-push.toml").await?;
        let repository = repositories::by_id(&self.database, id).await?;
        let size = repository.map_or(ByteSize::ZERO, |repository| repository.bytes);
        let PushSettings { lease, straggler_timeout, .. } = self.settings;
        Ok(RecoveryTimeouts {
            lease,
            straggler: straggler_timeout,
            stall: (self.recovery_deadline)(repair.as_deref(), size),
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
    fn record_try(&self, replica: &PushReplica, label: UploadLabel<'_>, outcome: CallOutcome) {
        self.metrics.uploaded(label);
        if let Some(health_tracker) = self.health_tracker.get() {
            health_tracker.begin(replica.id, &replica.endpoint).end(outcome);
        }
    }
}

/// An authorized push.
#[derive(Debug, Clone)]
pub struct PushContext {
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

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
