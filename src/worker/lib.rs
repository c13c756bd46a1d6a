//! The repair worker: claims an attempt, rechecks its finding, runs one step under a lease and
//! records the result.
//!
//! A worker deals with repositories, replicas and agents. It depends on goals only through
//! [`Recheck`]. Each attempt runs exactly one step and writes only under the epoch of its claim. If
//! the lease is lost, the worker disconnects from the agent and writes nothing. The worker makes no
//! planning decisions: an attempt whose plan is out of date ends as stale.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_model::attempt::Step;
use trued_model::finding::Subject;
use trued_model::rng::Rng;
use trued_model::units::millis;
use trued_planner::RepairRegistry;
use trued_queue::{AttemptHandler, AttemptNotifier, ReconcileTrigger, WorkerPoolConfig};
use trued_replication::push::PushCoordinator;
use trued_rpc::AgentClient;
use trued_runtime::telemetry::metrics::loops::LoopMetrics;

mod barrier;
mod completion;
mod exec;
mod execute;
mod snapshot;
mod steps;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use exec::ProgramRunner;
pub use trued_upstream::OutboundSettings;

/// Re-evaluates a goal for a single subject.
pub trait Recheck: Send + Sync + 'static {
    /// Returns whether the goal still reports the subject, or `None` if the query failed. On
    /// `None`, additive repairs proceed because running one unnecessarily is harmless. Destructive
    /// repairs wait.
    fn is_still_violated<'a>(
        &'a self,
        goal: &'a str,
        subject: &'a Subject,
    ) -> BoxFuture<'a, Option<bool>>;
}

/// Worker settings. Every value is configurable.
#[derive(Debug, Clone)]
pub struct WorkerSettings {
    /// Maximum number of concurrent attempts. Attempts mostly wait for agents, so this can far
    /// exceed the CPU count. Default 16.
    pub concurrency: usize,
    /// Lease duration. An attempt of a dead worker is taken over after this time. Default 60 s.
    pub lease: Duration,
    /// Lease renewal interval. A third of the lease tolerates two lost renewals. Default 20 s.
    pub renew_interval: Duration,
    /// Interval at which the database is polled when no notification arrives. Default 2 s.
    pub poll_interval: Duration,
    /// Time that running steps get to finish on shutdown before they are requeued. Default 30 s.
    pub shutdown_grace: Duration,
    /// Idle timeout for long-running agent operations, which report every second. When it expires,
    /// the agent is considered unreachable and the attempt is cancelled. Default 8 s.
    pub agent_idle_timeout: Duration,
    /// Timeout for one checksum. A million loose refs take minutes. Default 5 min.
    pub checksum_timeout: Duration,
    /// Maximum number of replica comparisons when concurrent pushes invalidate them. Default 5.
    pub max_rounds: u32,
    /// Retry delay after a fileserver or the database was unavailable. Default 5 s.
    pub unavailable_backoff: Duration,
    /// Maximum retry delay after a stale attempt. Default 10 s.
    pub stale_backoff: Duration,
    /// Total size in bytes of the mirror caches that are not in use. Default 10 GiB.
    pub mirror_cache_bytes: u64,
    /// Memory limit in bytes for each git process. Default 4 GiB.
    pub git_memory: Option<u64>,
    /// How mirrors reach their upstreams.
    pub outbound: OutboundSettings,
}

impl Default for WorkerSettings {
    fn default() -> Self {
        Self {
            concurrency: 16,
            lease: Duration::from_mins(1),
            renew_interval: Duration::from_secs(20),
            poll_interval: Duration::from_secs(2),
            shutdown_grace: Duration::from_secs(30),
            agent_idle_timeout: Duration::from_secs(8),
            checksum_timeout: Duration::from_mins(5),
            max_rounds: 5,
            unavailable_backoff: Duration::from_secs(5),
            stale_backoff: Duration::from_secs(10),
            mirror_cache_bytes: 10 << 30,
            git_memory: Some(4 << 30),
            outbound: OutboundSettings::default(),
        }
    }
}

/// The storage that a worker uses, other than the database and the fileservers.
#[derive(Debug, Clone)]
pub struct Stores {
    /// The backup store, or `None` if backups are disabled.
    pub backup: Option<trued_object_store::Store>,
    /// The LFS store, or `None` if LFS is disabled.
    pub lfs: Option<trued_object_store::lfs::LfsStore>,
    /// Directory for disposable files. It may be shared with other workers and programs.
    pub scratch: std::path::PathBuf,
}

impl Default for Stores {
    fn default() -> Self {
        Self { backup: None, lfs: None, scratch: std::env::temp_dir() }
    }
}

/// Runs attempts on behalf of one registered component.
pub struct Worker {
    /// Component name. Claims use this name plus a random suffix that changes on every start.
    pub name: String,
    /// Timeouts and limits.
    pub settings: WorkerSettings,
    /// Database that stores the attempts.
    pub database: Database,
    /// RPC client for agents.
    pub agents: AgentClient,
    /// Lists and updates authoritative refs, for steps that write to a repository.
    pub coordinator: Arc<PushCoordinator>,
    /// Current repair definitions, which provide each repair's backoff.
    pub repairs: RepairRegistry,
    /// Rechecks a finding before its step runs.
    pub recheck: Arc<dyn Recheck>,
    /// Controls whether operator-supplied programs run on this worker.
    pub programs: ProgramRunner,
    /// Storage for backups, LFS objects and temporary files.
    pub stores: Stores,
    /// Notifications of claimable attempts.
    pub notifications: AttemptNotifier,
    /// Triggers a dispatch round when an attempt ends.
    pub trigger: ReconcileTrigger,
    /// Records attempt durations.
    pub metrics: LoopMetrics,
    /// Randomness for jitter and the name suffix.
    pub rng: Arc<Rng>,
}

impl Worker {
    /// Runs until `stop` is cancelled. Running steps then get the grace period to finish, and the
    /// rest are requeued.
    pub async fn run(self, stop: CancellationToken) {
        let workers = WorkerPoolConfig {
            name: format!("{}-{:016x}", self.name, self.rng.next()),
            fleet: self.agents.fleet().to_owned(),
            concurrency: self.settings.concurrency,
            lease_ms: millis(self.settings.lease),
            steps: self.supported_steps(),
            poll_interval: self.settings.poll_interval,
        };
        let (database, notifications) = (self.database.clone(), self.notifications.clone());
        let programs = self.programs.clone();
        let (rng, shutdown_grace, abort) =
            (Arc::clone(&self.rng), self.settings.shutdown_grace, CancellationToken::new());
        let worker = Arc::new(self);
        let token = abort.clone();
        let handler: AttemptHandler = Arc::new(move |attempt| {
            let (worker, abort) = (Arc::clone(&worker), token.clone());
            async move { worker.run_attempt(attempt, abort).await }.boxed()
        });
        let grace_timer = async {
            stop.cancelled().await;
            tokio::time::sleep(shutdown_grace).await;
            abort.cancel();
            std::future::pending::<()>().await;
        };
        tracing::info!(worker = %workers.name, concurrency = workers.concurrency, "worker started");
        tokio::select! {
            () = trued_queue::run(workers, database, &notifications, handler, rng, stop.clone()) => {}
            () = grace_timer => {}
        }
        programs.wait_for_exit().await;
    }

    /// Returns the steps that this worker claims: all known steps, except `Exec` if programs are
    /// not allowed.
    fn supported_steps(&self) -> Vec<Step> {
        Step::ALL
            .iter()
            .copied()
            .filter(|step| *step != Step::Exec || self.programs.allowed())
            .collect()
    }
}
