//! The repair worker: claims an attempt, rechecks its finding, runs one step under a lease and
//! records the result.
//!
//! A worker deals with repositories, replicas and agents. It runs goal queries only through
//! [`Recheck`]. Each attempt runs exactly one step and writes only under the epoch of its claim. If
//! the lease is lost, the worker disconnects from the agent and writes nothing. The worker makes no
//! choice of fileservers: an attempt whose assignment is out of date ends as stale.

use crate::metrics::WorkerMetrics;
use crate::preflight::Preflight;
use futures::FutureExt as _;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_model::rng::Rng;
use trued_model::step::Step;
use trued_notify::{AttemptNotifier, ReconcileTrigger};
use trued_queue::{AttemptHandler, WorkerPoolConfig};
use trued_replication::push::PushCoordinator;
use trued_revisions::ActiveDefinitions;
use trued_rpc::AgentClient;
use trued_runtime::recovery_key::RecoveryKeys;
use trued_upstream::OutboundSettings;

mod backup_store;
mod barrier;
mod cadence;
mod completion;
pub mod description;
mod execute;
mod interrupted;
mod lease;
pub mod metrics;
mod outcome;
mod preflight;
mod recheck;
mod scratch;
mod settings;
mod snapshot;
mod steps;
mod strict_rules;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use backup_store::BackupStoreMonitor;
pub use recheck::{GoalRechecker, Recheck};
pub use settings::{
    BackupSettings, ProgramSettings, QueueSettings, RecoverySettings, WorkerSettings,
};
pub use steps::ProgramRunner;

/// The storage that a worker uses, other than the database and the fileservers.
#[derive(Debug, Clone, Default)]
pub struct Stores {
    /// The backup store, or `None` if backups are disabled.
    pub backup: Option<trued_object_store::Store>,
    /// The last identity marker that this worker found in the backup store, or 0.
    pub backup_marker: Arc<AtomicI64>,
    /// The store that `lfs.url` names.
    pub lfs: Option<trued_object_store::lfs::LfsStore>,
}

/// Runs attempts on behalf of one registered component.
pub struct Worker {
    /// Component name. Claims use this name plus a random suffix that changes on every start.
    pub name: String,
    pub settings: WorkerSettings,
    pub queue: QueueSettings,
    /// How mirrors reach their upstreams.
    pub outbound: OutboundSettings,
    pub recovery_keys: RecoveryKeys,
    pub database: Database,
    pub agents: AgentClient,
    /// Lists and updates authoritative refs, for steps that write to a repository.
    pub coordinator: Arc<PushCoordinator>,
    /// The goals and repairs in force. The worker refreshes them before each recheck.
    pub definitions: ActiveDefinitions,
    /// Rechecks a finding before its step runs.
    pub recheck: Arc<dyn Recheck>,
    /// The operator-supplied programs that this worker may run.
    pub programs: ProgramRunner,
    pub stores: Stores,
    /// Notifications of claimable attempts.
    pub notifications: AttemptNotifier,
    /// Triggers a dispatch round when an attempt ends.
    pub trigger: ReconcileTrigger,
    pub metrics: WorkerMetrics,
    /// Randomness for jitter and the name suffix.
    pub rng: Arc<Rng>,
}

impl Worker {
    /// Runs until `stop` is cancelled. Running steps then get the grace period to finish, and the
    /// rest are requeued.
    pub async fn run(self, stop: CancellationToken) {
        // Each attempt may hold a connection to an agent, and a worker need not have a listener.
        trued_runtime::listener::raise_descriptor_limit(0);
        let config = WorkerPoolConfig {
            name: format!("{}-{:016x}", self.name, self.rng.next()),
            fleet: self.agents.fleet().to_owned(),
            concurrency: self.settings.concurrency,
            lease: self.settings.lease,
            steps: self.supported_steps(),
            poll_interval: self.queue.poll_interval,
        };
        let database = self.database.clone();
        let notifications = self.notifications.clone();
        let programs = self.programs.clone();
        let rng = Arc::clone(&self.rng);
        let shutdown_grace = self.settings.shutdown_grace;

        let abort = CancellationToken::new();
        let preflight = Arc::new(Preflight::new(&self));
        let worker = Arc::new(self);
        let janitor = Arc::clone(&worker);
        let cleanup = async {
            tokio::join!(janitor.expire_creations(&stop), janitor.purge_copies(&stop));
            std::future::pending::<()>().await;
        };
        let token = abort.clone();
        let handler: AttemptHandler = Arc::new(move |attempt| {
            let worker = Arc::clone(&worker);
            let preflight = Arc::clone(&preflight);
            let abort = token.clone();
            async move { worker.run_attempt(attempt, &preflight, abort).await }.boxed()
        });

        let grace_timer = async {
            stop.cancelled().await;
            tokio::time::sleep(shutdown_grace).await;
            abort.cancel();
            // Never finish, so that the pool can requeue the aborted attempts.
            std::future::pending::<()>().await;
        };

        tracing::info!(worker = %config.name, concurrency = config.concurrency, "worker started");
        let pool = trued_queue::run(config, database, &notifications, handler, rng, stop.clone());
        tokio::select! {
            () = pool => {}
            () = grace_timer => {}
            () = cleanup => {}
        }
        programs.wait_for_exit().await;
    }

    /// Returns the steps that this worker claims: all known steps, except `Exec` if it has no
    /// program.
    fn supported_steps(&self) -> Vec<Step> {
        Step::ALL
            .iter()
            .copied()
            .filter(|step| !step.runs_program() || !self.programs.is_empty())
            .collect()
    }
}
