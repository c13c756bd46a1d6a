//! The controller: observes the fleet, evaluates goals, dispatches repairs and tidies up.
//!
//! Each loop runs at its own rate and reads its input from the database. In memory, the loops share
//! only what this controller has seen for itself, such as heartbeats and events, so a restart loses
//! nothing else. Several controllers may run at once, and leases in the database guard exclusive
//! work. Decisions are made by pure functions.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_goals::session::GoalEvaluator;
use trued_model::Timestamp;
use trued_model::rng::Rng;
use trued_notify::{AttemptNotifier, ReconcileTrigger};
use trued_planner::RepairSet;
use trued_revisions::ActiveDefinitions;
use trued_rpc::AgentClient;
use trued_runtime::clock::{self, DatabaseClock};
use trued_runtime::recovery_key::RecoveryKeys;
use trued_runtime::shutdown::Shutdown;

mod clock_check;
pub mod dispatch;
pub mod distribution;
pub mod evaluate;
mod housekeeping;
mod lease;
pub mod metrics;
pub mod observe;
mod reachability;
mod recover;
mod rest;
mod settings;
mod stepped;
pub mod webhooks;

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use clock_check::ClockCheck;
use metrics::ControllerMetrics;
use reachability::Reachability;
pub use settings::{
    BackgroundScanSettings, ControllerSettings, DispatchSettings, FleetSettings, GoalsSettings,
    HeartbeatSettings, RetentionSettings, WebhookSettings,
};
pub use stepped::SteppedController;

/// Time allowed for the loops to release their leases and stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A controller and its dependencies.
pub struct Controller {
    /// Component name. Leases are held under this name plus a random suffix chosen at startup.
    pub name: String,
    pub settings: ControllerSettings,
    /// The database that stores all state.
    pub database: Database,
    /// Runs goal queries.
    pub source: GoalEvaluator,
    /// The goals and repairs in force.
    pub definitions: ActiveDefinitions,
    pub agents: AgentClient,
    /// Client with this controller's key before its last rotation. Used only to send the trusted
    /// keys to agents that reject the current key.
    pub previous_agents: Option<AgentClient>,
    pub recovery_keys: RecoveryKeys,
    /// Notifies workers of new attempts.
    pub notifier: AttemptNotifier,
    /// Delivers events and requests for an evaluation or a dispatch round.
    pub trigger: ReconcileTrigger,
    pub metrics: Arc<ControllerMetrics>,
    /// Randomness for jitter, seeds and the lease holder suffix.
    pub rng: Arc<Rng>,
}

/// Entry point of a controller loop. A loop must be able to rebuild its state after a restart.
type LoopFn = fn(Arc<ControllerContext>, CancellationToken) -> BoxFuture<'static, ()>;

/// State shared by all loops. It cannot reach an agent, because simulations use it too.
struct ControllerContext {
    holder: String,
    settings: ControllerSettings,
    database: Database,
    source: GoalEvaluator,
    definitions: ActiveDefinitions,
    fleet_id: String,
    recovery_keys: RecoveryKeys,
    notifier: AttemptNotifier,
    trigger: ReconcileTrigger,
    metrics: Arc<ControllerMetrics>,
    rng: Arc<Rng>,
    /// Heartbeat results since startup, used as input to the circuit breakers.
    reachability: Mutex<Option<Reachability>>,
    /// Events that trigger evaluations.
    events: watch::Sender<evaluate::triggers::EventTimes>,
    clock: DatabaseClock,
    clock_check: ClockCheck,
    /// Notified every second while drains or the usage of owners need to be counted.
    counting_due: tokio::sync::Notify,
    /// Notified when an inventory comparison may have found that the database is behind.
    recovery_due: tokio::sync::Notify,
}

impl Controller {
    /// Runs all loops until `stop` is cancelled, then abandons work in progress and releases
    /// leases. All durable state is in the database.
    pub async fn run(self, stop: CancellationToken) {
        let agents = self.agents.clone();
        let keys = distribution::keys::KeyDistributor {
            database: self.database.clone(),
            agents: agents.clone(),
            previous_agents: self.previous_agents.clone(),
            recovery_keys: self.recovery_keys.clone(),
        };
        let shared = self.into_context();
        tracing::info!(controller = shared.holder, "controller started");

        // Separate tasks keep a CPU-bound loop from blocking the others.
        let tasks = Shutdown::child_of(&stop);
        let spawn_loop = |name: &'static str, start: LoopFn| {
            let shared = Arc::clone(&shared);
            tasks.spawn(name, move |stop| start(Arc::clone(&shared), stop));
        };
        spawn_loop("evaluate", |shared, stop| evaluate::run(shared, stop).boxed());
        spawn_loop("dispatch", |shared, stop| dispatch::run(shared, stop).boxed());
        spawn_loop("expiry", |shared, stop| housekeeping::expiry::run(shared, stop).boxed());
        spawn_loop("misdated", |shared, stop| housekeeping::misdated::run(shared, stop).boxed());
        spawn_loop("background-scan", |shared, stop| {
            evaluate::background_scan::run(shared, stop).boxed()
        });
        spawn_loop("drains", |shared, stop| housekeeping::drains::run(shared, stop).boxed());
        spawn_loop("rule-sweep", |shared, stop| {
            housekeeping::rule_sweep::run(shared, stop).boxed()
        });
        spawn_loop("triggers", |shared, stop| evaluate::triggers::run(shared, stop).boxed());

        let context = Arc::clone(&shared);
        let client = agents.clone();
        tasks
            .spawn("recover", move |stop| recover::run(Arc::clone(&context), client.clone(), stop));
        let context = Arc::clone(&shared);
        let client = agents.clone();
        tasks.spawn("credited-pushes", move |stop| {
            observe::credited_pushes::run(Arc::clone(&context), client.clone(), stop)
        });
        let context = Arc::clone(&shared);
        tasks.spawn("records", move |stop| {
            distribution::records::run(Arc::clone(&context), agents.clone(), stop)
        });
        tasks.spawn("heartbeat", move |stop| observe::run(Arc::clone(&shared), keys.clone(), stop));

        stop.cancelled().await;
        if !tasks.finish(STOP_TIMEOUT).await {
            tracing::warn!("a controller loop did not stop in time; abandoning it");
        }
    }

    /// Runs `rounds` dispatch rounds in sequence and returns the duration of each, for benchmarks.
    /// `between` runs after each round and is not timed.
    pub async fn measure_dispatch(
        self,
        rounds: usize,
        mut between: impl AsyncFnMut(),
    ) -> trued_db::Result<Vec<Duration>> {
        let shared = self.into_context();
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

    fn into_context(self) -> Arc<ControllerContext> {
        let context = ControllerContext {
            holder: format!("{}-{:016x}", self.name, self.rng.next()),
            settings: self.settings,
            database: self.database,
            source: self.source.with_session_reuse(),
            definitions: self.definitions,
            fleet_id: self.agents.fleet().to_owned(),
            recovery_keys: self.recovery_keys,
            notifier: self.notifier,
            trigger: self.trigger,
            metrics: self.metrics,
            rng: self.rng,
            reachability: Mutex::new(None),
            events: watch::Sender::default(),
            clock: DatabaseClock::default(),
            clock_check: ClockCheck::default(),
            counting_due: tokio::sync::Notify::new(),
            recovery_due: tokio::sync::Notify::new(),
        };
        Arc::new(context)
    }
}

impl ControllerContext {
    /// Returns the repairs as of the last refresh of the definitions.
    fn repairs(&self) -> Arc<RepairSet> {
        Arc::clone(&self.definitions.current().repairs)
    }

    /// Returns an evaluator that proposes no move that a placement rule forbids.
    fn evaluator(&self) -> GoalEvaluator {
        let rules = self.definitions.current().placement_rules();
        self.source.clone().with_placement_rules(rules)
    }

    /// Returns the heartbeat results so far, or `None` before the first refresh.
    fn reachability(&self) -> Option<Reachability> {
        self.reachability.lock().clone()
    }

    /// Estimates the current database time. The local clock may be skewed or may jump.
    fn now(&self) -> Timestamp {
        self.clock.estimate()
    }

    /// Queries the database time. Falls back to the estimate if the query fails.
    async fn query_now(&self) -> Timestamp {
        self.clock.sync(self.database.now()).await.unwrap_or_else(|_| self.now())
    }

    /// Current rate under backpressure, in percent.
    fn rate(&self) -> u32 {
        self.database.backpressure().repair_rate()
    }

    /// Updates the heartbeat results.
    fn update_reachability(&self, update: impl FnOnce(&mut Reachability)) {
        let mut guard = self.reachability.lock();
        let reachability = guard
            .get_or_insert_with(|| Reachability { started: clock::now(), ..Default::default() });
        update(reachability);
    }
}
