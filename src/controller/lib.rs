//! The controller: the evaluation, dispatch and heartbeat loops.
//!
//! Each loop runs at its own rate and reads its input from the database. Loops pass no data to each
//! other; a trigger only requests another run. Several controllers may run at once, and leases in
//! the database guard exclusive work. Decisions are made by pure functions (admission, circuit
//! breakers, failure detection, health assessment and goal schedules). A restart loses only the
//! heartbeat results collected since startup.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_goals::library::GoalLibrary;
use trued_goals::overrides::GoalOverride;
use trued_goals::schedule;
use trued_goals::session::GoalEvaluator;
use trued_model::Timestamp;
use trued_model::rng::Rng;
use trued_model::units::millis;
use trued_planner::RepairRegistry;
use trued_queue::{AttemptNotifier, ReconcileTrigger};
use trued_rpc::AgentClient;
use trued_runtime::clock;
use trued_runtime::shutdown::Shutdown;

pub mod assessment;
mod background_scan;
pub mod backpressure;
mod candidate_set;
mod candidates;
pub mod circuit_breakers;
pub mod detector;
mod dispatch;
mod drains;
mod edits;
mod evaluate;
mod evaluation;
mod flood;
pub mod goal_sync;
mod goals;
mod heartbeat;
mod inventory;
mod key_distribution;
mod lease;
mod metrics;
mod oscillation;
mod paused;
mod placement_rules;
mod prune;
mod quota_distribution;
pub mod removal_markers;
mod traffic;
mod triggers;
pub mod webhook;

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

pub use detector::HeartbeatConfig;
pub use metrics::ControllerMetrics;

/// Configuration of the controller's loops.
#[derive(Debug, Clone)]
pub struct ControllerSettings {
    /// Schedule for goals whose file specifies none. Default: every two minutes.
    pub schedule: Option<cron::Schedule>,
    /// Interval at which goal files are checked for changes. Default 10 s, at most 30 s.
    pub reload_interval: Duration,
    /// Maximum concurrent goal evaluations on this controller. Each uses one connection. Default 8.
    pub max_concurrent_evaluations: usize,
    /// Interval between dispatch rounds. Default 1 s.
    pub dispatch_interval: Duration,
    /// Maximum queued or running attempts in the fleet. Default 2,000.
    pub max_in_flight: u32,
    /// Maximum disk utilization that new replicas may cause, in percent. Default 90.
    pub max_utilization: i64,
    /// Time offline after which a fileserver's replicas stop counting towards replication. Default
    /// 30 min.
    pub grace_period: Duration,
    /// Time to wait for a rack that is completely down before re-replicating its replicas. Default
    /// 60 min.
    pub rack_grace_period: Duration,
    /// Goal overrides from the configuration. Overrides in the database take precedence.
    pub overrides: Vec<GoalOverride>,
    /// Heartbeat intervals and timeout.
    pub heartbeat: HeartbeatConfig,
    /// Repository IDs that the background scan adds to the candidates per batch. 0 disables the
    /// scan. Default 100,000.
    pub scan_batch_size: i64,
    /// Time for which a background scan batch stays current. Must be at least the longest period of
    /// any goal that is scoped to the candidates. Default 2 min.
    pub scan_period: Duration,
    /// Retention periods for history.
    pub retention: Retention,
    /// Thresholds above which the database is considered slow.
    pub backpressure: backpressure::BackpressureThresholds,
}

/// Retention periods for history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Closed findings. Default 90 days.
    pub findings: Duration,
    /// Finished attempts. Default 90 days.
    pub attempts: Duration,
    /// Successful read-only or maintenance attempts, and the findings that they closed. Default 3
    /// days.
    pub routine: Duration,
    /// Evaluations. Default 30 days.
    pub evaluations: Duration,
    /// Audit log entries. Default 400 days.
    pub audit_log: Duration,
    /// Per-minute traffic totals. Default 1 day.
    pub traffic: Duration,
    /// Interval between pruning rounds. Default 5 min.
    pub prune_interval: Duration,
}

impl Default for Retention {
    fn default() -> Self {
        const DAY: Duration = Duration::from_hours(24);
        let (findings, attempts, routine, evaluations) = (90 * DAY, 90 * DAY, 3 * DAY, 30 * DAY);
        Self {
            findings,
            attempts,
            routine,
            evaluations,
            audit_log: 400 * DAY,
            traffic: DAY,
            prune_interval: Duration::from_mins(5),
        }
    }
}

impl Default for ControllerSettings {
    fn default() -> Self {
        Self {
            schedule: schedule::default(),
            reload_interval: Duration::from_secs(10),
            max_concurrent_evaluations: 8,
            dispatch_interval: Duration::from_secs(1),
            max_in_flight: 2_000,
            max_utilization: 90,
            grace_period: Duration::from_mins(30),
            rack_grace_period: Duration::from_hours(1),
            overrides: Vec::new(),
            heartbeat: HeartbeatConfig::default(),
            scan_batch_size: 100_000,
            scan_period: Duration::from_mins(2),
            retention: Retention::default(),
            backpressure: backpressure::BackpressureThresholds::default(),
        }
    }
}

/// A controller and its dependencies.
pub struct Controller {
    /// Component name. Leases are held under this name plus a random suffix chosen at startup.
    pub name: String,
    /// Loop configuration.
    pub settings: ControllerSettings,
    /// The database that stores all state.
    pub database: Database,
    /// Runs goal queries.
    pub source: GoalEvaluator,
    /// Goals loaded from the goal directory.
    pub goals: GoalLibrary,
    /// Current repair definitions.
    pub repairs: RepairRegistry,
    /// Client for agent RPCs.
    pub agents: AgentClient,
    /// Client with this controller's key before its last rotation. Used only to send the trusted
    /// keys to agents that reject the current key.
    pub previous_agents: Option<AgentClient>,
    /// Notifies workers of new attempts.
    pub notifier: AttemptNotifier,
    /// Delivers events and requests for an evaluation or a dispatch round.
    pub trigger: ReconcileTrigger,
    /// Counters and gauges.
    pub metrics: Arc<ControllerMetrics>,
    /// Current rate under backpressure, in percent. Written by the controller and read for
    /// reporting.
    pub rate: Arc<AtomicU32>,
    /// Randomness for jitter, seeds and the lease holder suffix.
    pub rng: Arc<Rng>,
}

/// Entry point of a controller loop. A loop must be able to rebuild its state after a restart.
type LoopFn = fn(Arc<ControllerContext>, CancellationToken) -> BoxFuture<'static, ()>;

/// State shared by all loops.
struct ControllerContext {
    holder: String,
    settings: ControllerSettings,
    database: Database,
    source: GoalEvaluator,
    /// The active goals, published by the registry. Empty until it has loaded them.
    goals: watch::Sender<Arc<goals::ActiveGoals>>,
    repairs: RepairRegistry,
    agents: AgentClient,
    previous_agents: Option<AgentClient>,
    notifier: AttemptNotifier,
    trigger: ReconcileTrigger,
    metrics: Arc<ControllerMetrics>,
    rate: Arc<AtomicU32>,
    rng: Arc<Rng>,
    /// Heartbeat results since startup, used as input to the circuit breakers.
    reachability: Mutex<Option<circuit_breakers::Reachability>>,
    /// Events that trigger evaluations.
    events: tokio::sync::watch::Sender<triggers::EventTimes>,
    /// Database clock minus local clock, in milliseconds.
    clock_offset: AtomicI64,
    /// Notified when the background scan restarts from the first ID.
    scan_pass_started: tokio::sync::Notify,
}

impl Controller {
    /// Runs all loops until `stop` is cancelled, then abandons work in progress and releases
    /// leases. All durable state is in the database.
    pub async fn run(self, stop: CancellationToken) {
        let (shared, library) = self.into_context();
        tracing::info!(controller = shared.holder, "controller started");
        // Separate tasks keep a CPU-bound loop from blocking the others.
        let tasks = Shutdown::child_of(&stop);
        // The registry outlives a panic in the loop, so the active goal versions are preserved.
        let registry = Arc::new(tokio::sync::Mutex::new(goals::GoalRegistry::new(
            Arc::clone(&shared),
            library,
        )));
        let context = Arc::clone(&shared);
        tasks.spawn("evaluate", move |stop| {
            evaluate::run(Arc::clone(&context), Arc::clone(&registry), stop)
        });
        let spawn_loop = |name: &'static str, start: LoopFn| {
            let shared = Arc::clone(&shared);
            tasks.spawn(name, move |stop| start(Arc::clone(&shared), stop));
        };
        spawn_loop("dispatch", |shared, stop| dispatch::run(shared, stop).boxed());
        spawn_loop("heartbeat", |shared, stop| heartbeat::run(shared, stop).boxed());
        spawn_loop("backpressure", |shared, stop| backpressure::run(shared, stop).boxed());
        spawn_loop("prune", |shared, stop| prune::run(shared, stop).boxed());
        spawn_loop("background-scan", |shared, stop| background_scan::run(shared, stop).boxed());
        spawn_loop("drains", |shared, stop| drains::run(shared, stop).boxed());
        spawn_loop("removal-markers", |shared, stop| removal_markers::run(shared, stop).boxed());
        spawn_loop("triggers", |shared, stop| triggers::run(shared, stop).boxed());
        stop.cancelled().await;
        if !tasks.finish(Duration::from_secs(5)).await {
            tracing::warn!("a controller loop did not stop in time; abandoning it");
        }
    }
}

impl Controller {
    /// Runs `rounds` dispatch rounds in sequence and returns the duration of each, for benchmarks.
    /// `between` runs after each round and is not timed.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn measure_dispatch(
        self,
        rounds: usize,
        mut between: impl AsyncFnMut(),
    ) -> trued_db::Result<Vec<Duration>> {
        let shared = self.into_context().0;
        // No heartbeats run here. An empty record keeps the startup circuit breaker from tripping.
        shared.update_reachability(|_| ());
        let mut state = dispatch::DispatchState::default();
        let mut durations = Vec::with_capacity(rounds);
        for _ in 0..rounds {
            let start = tokio::time::Instant::now();
            dispatch::round(&shared, &mut state).await?;
            durations.push(start.elapsed());
            between().await;
        }
        Ok(durations)
    }

    fn into_context(self) -> (Arc<ControllerContext>, GoalLibrary) {
        let context = ControllerContext {
            holder: format!("{}-{:016x}", self.name, self.rng.next()),
            settings: self.settings,
            database: self.database,
            source: self.source.with_session_reuse(),
            goals: watch::Sender::new(Arc::default()),
            repairs: self.repairs,
            agents: self.agents,
            previous_agents: self.previous_agents,
            notifier: self.notifier,
            trigger: self.trigger,
            metrics: self.metrics,
            rate: self.rate,
            rng: self.rng,
            reachability: Mutex::new(None),
            events: tokio::sync::watch::Sender::default(),
            clock_offset: AtomicI64::new(0),
            scan_pass_started: tokio::sync::Notify::new(),
        };
        (Arc::new(context), self.goals)
    }
}

impl ControllerContext {
    /// Returns the active goals, with overrides applied.
    fn active_goals(&self) -> Arc<goals::ActiveGoals> {
        Arc::clone(&self.goals.borrow())
    }

    /// Returns an evaluator that proposes no move that a placement rule forbids.
    fn evaluator(&self) -> GoalEvaluator {
        let rules = goals::enforced_placement_rules(&self.active_goals());
        self.source.clone().with_placement_rules(rules)
    }

    /// Returns the heartbeat results so far, or `None` before the first refresh.
    fn reachability(&self) -> Option<circuit_breakers::Reachability> {
        self.reachability.lock().clone()
    }

    /// Estimates the current database time. The local clock may be skewed or may jump.
    fn now(&self) -> Timestamp {
        clock::now() + self.clock_offset.load(Ordering::Relaxed)
    }

    /// Queries the database time. Falls back to the estimate if the query fails.
    async fn query_now(&self) -> Timestamp {
        match self.database.now().await {
            Ok(now) => {
                self.set_clock(now);
                now
            }
            Err(_) => self.now(),
        }
    }

    /// Updates the clock offset from a database timestamp.
    fn set_clock(&self, now: Timestamp) {
        self.clock_offset.store(now - clock::now(), Ordering::Relaxed);
    }

    /// Converts a database timestamp to the local clock.
    fn to_local_time(&self, timestamp: Timestamp) -> Timestamp {
        timestamp - self.clock_offset.load(Ordering::Relaxed)
    }

    /// Current rate under backpressure, in percent.
    fn rate(&self) -> u32 {
        self.rate.load(Ordering::Relaxed)
    }

    /// Updates the heartbeat results.
    fn update_reachability(&self, update: impl FnOnce(&mut circuit_breakers::Reachability)) {
        let mut reachability = self.reachability.lock();
        update(reachability.get_or_insert_with(|| circuit_breakers::Reachability {
            started: clock::now(),
            ..Default::default()
        }));
    }
}
