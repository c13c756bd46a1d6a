//! Wires up the components of one process and starts their tasks.

use super::super::args::GlobalArgs;
use super::super::credentials;
use super::super::failure::CliError;
use super::super::settings;
use super::goal_source;
use super::files::{self, GoalRechecker, DefinitionDirectories, GoalReloader, OverrideSources, SharedGoals};
use super::api_listener::ApiListener;
use super::repairs::{self, RepairWatcher};
use super::route::{self, RouterInputs};
use trued_runtime::clock::SyncedClock;
use trued_config::Config;
use trued_controller::{Controller, HeartbeatConfig};
use trued_db::fleet::FleetIdentity;
use trued_db::{Database, components};
use trued_rpc::AgentClient;
use trued_goals::library::FallbackVersions;
use trued_goals::session::{RecheckBatcher, GoalEvaluator};
use trued_goals::overrides::GoalOverride;
use trued_model::rng::Rng;
use trued_model::grant::Credentials;
use trued_queue::{ReconcileTrigger, Outbox, RedisTransport, RedisSettings, AttemptNotifier};
use trued_planner::RepairRegistry;
use trued_router::authorize::Access;
use trued_runtime::shutdown::{Shutdown, wait_for_reload};
use trued_runtime::telemetry::metrics::Metrics;
use trued_runtime::telemetry::metrics::loops::LoopMetrics;
use trued_runtime::telemetry::metrics::router::RouterMetrics;
use trued_controller::webhook::WebhookDispatcher;
use trued_worker::{Worker};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

mod api;

/// State shared by all components of one process.
pub struct ProcessContext {
    config: Config,
    db: Database,
    fleet: FleetIdentity,
    source: GoalEvaluator,
    repairs: RepairRegistry,
    goals: SharedGoals,
    configured_overrides: Arc<Vec<GoalOverride>>,
    fallbacks: FallbackVersions,
    directories: DefinitionDirectories,
    files: Arc<tokio::sync::Mutex<GoalReloader>>,
    watcher_started: AtomicBool,
    rate: Arc<AtomicU32>,
    monitor_started: AtomicBool,
    redis: Option<RedisTransport>,
    sender: Mutex<Option<RedisTransport>>,
    notifications: AttemptNotifier,
    trigger: ReconcileTrigger,
    loops: LoopMetrics,
    rng: Arc<Rng>,
    /// The database's clock, used for grants sent to agents.
    clock: SyncedClock,
}

/// Additional inputs for starting a controller and the API.
pub struct ControllerInputs<'a> {
    /// The controller's credentials.
    pub credentials: &'a Credentials,
    /// The API listener.
    pub api_listener: ApiListener,
    /// Metrics served at `/metrics`.
    pub metrics: Metrics,
}

impl ProcessContext {
    /// Creates the shared state and loads goals and repairs.
    ///
    /// # Errors
    /// Fails if a directory is missing or the database URL cannot be used for goals.
    pub async fn new(
        _: &GlobalArgs,
        config: Config,
        db: Database,
        fleet: FleetIdentity,
        directories: DefinitionDirectories,
    ) -> anyhow::Result<Self> {
        if let Some(file) = &config.database_password_file {
            db.set_password_file(file.clone());
        }
        let clock = database_clock(&db).await;
        let source = goal_source::source(&config, &db).await?;
        let repairs = repairs::load_initial(&directories, &db).await?;
        let goals = SharedGoals::default();
        let rng = Arc::new(Rng::new(credentials::seed()?));
        let redis = redis(&config, &fleet.fleet_id, &rng)?;
        let outbox = redis.as_ref().map(|redis| redis.outbox().clone());
        let configured_overrides = config.goals.overrides.iter().cloned().map(settings::setting).collect();
        let configured_overrides: Arc<Vec<GoalOverride>> = Arc::new(configured_overrides);
        let fallbacks = FallbackVersions::default();
        let overrides = OverrideSources { db: db.clone(), configured: Arc::clone(&configured_overrides), fallbacks: fallbacks.clone() };
        let files =
            GoalReloader::open(&directories.goals, source.clone(), repairs.clone(), goals.clone(), overrides).await?;
        Ok(Self {
            config,
            db,
            fleet,
            source,
            repairs,
            goals,
            configured_overrides,
            fallbacks,
            directories,
            files: Arc::new(tokio::sync::Mutex::new(files)),
            watcher_started: AtomicBool::new(false),
            monitor_started: AtomicBool::new(false),
            rate: Arc::new(AtomicU32::new(trued_controller::backpressure::FULL_RATE)),
            sender: Mutex::new(redis.clone()),
            redis,
            notifications: AttemptNotifier::with_outbox(outbox.clone()),
            trigger: ReconcileTrigger::with_outbox(outbox),
            loops: LoopMetrics::default(),
            rng,
            clock,
        })
    }

    /// Starts a controller and the API.
    ///
    /// # Errors
    /// Fails if the credentials contain an invalid key.
    pub async fn start_controller(&self, shutdown: &Shutdown, inputs: ControllerInputs<'_>) -> anyhow::Result<()> {
        let agents = AgentClient::new(inputs.credentials)?.with_clock(&self.clock);
        let library = files::load(&self.directories.goals, self.source.clone(), &self.repairs.snapshot()).await?;
        let library = library.with_fallbacks(&self.fallbacks);
        let controller = Controller {
            name: inputs.credentials.component.name.clone(),
            settings: self.controller_settings(),
            database: self.db.clone(),
            source: self.source.clone(),
            goals: library,
            repairs: self.repairs.clone(),
            agents,
            notifier: self.notifications.clone(),
            trigger: self.trigger.clone(),
            metrics: Arc::new(trued_controller::ControllerMetrics { loops: self.loops.clone(), ..Default::default() }),
            rate: Arc::clone(&self.rate),
            rng: Arc::clone(&self.rng),
        };
        let api = self.api(shutdown, inputs.credentials, inputs.metrics.with_loops(&self.loops))?;
        let sampler_api = api.clone();
        shutdown.spawn("metrics", move |_| {
            let sampler_api = sampler_api.clone();
            async move { sampler_api.sampler.run_refresh_loop(&sampler_api).await }
        });
        self.watch_goals(shutdown, Some(self.db.clone()));
        self.start_shared_tasks(shutdown);
        if let Some(redis) = self.redis.clone() {
            let trigger = self.trigger.clone();
            shutdown.spawn("nudges", move |stop| redis.clone().receive_triggers(trigger.clone(), stop));
        }
        let (webhooks, fleet) = (self.config.webhooks.clone(), self.fleet.fleet_id.clone());
        let holder = format!("{}-{:016x}", inputs.credentials.component.name, self.rng.next());
        let rng = Arc::clone(&self.rng);
        let dispatcher = WebhookDispatcher { database: self.db.clone(), webhooks, fleet, holder, rng };
        dispatcher.start(shutdown).map_err(CliError::usage)?;
        shutdown.spawn_once(controller.run(shutdown.token()));
        let ApiListener { listener, certificate, .. } = inputs.api_listener;
        shutdown.spawn_once(trued_api::serve(listener, certificate, api, shutdown.clone()));
        start_heartbeat(&self.db, shutdown, &inputs.credentials.component.id, &self.clock);
        Ok(())
    }

    /// Starts a worker.
    ///
    /// # Errors
    /// Fails if the credentials contain an invalid key.
    pub fn start_worker(&self, shutdown: &Shutdown, credentials: &Credentials) -> anyhow::Result<()> {
        let lease = Duration::from_millis(u64::try_from(self.config.worker.lease).unwrap_or_default());
        let worker = Worker {
            name: credentials.component.name.clone(),
            settings: trued_worker::WorkerSettings {
                concurrency: self.config.worker.concurrency,
                lease,
                renew_interval: lease / 3,
                poll_interval: self.config.queue.poll_interval,
                shutdown_grace: self.config.worker.shutdown_grace,
                ..trued_worker::WorkerSettings::default()
            },
            database: self.db.clone(),
            agents: AgentClient::new(credentials)?.with_clock(&self.clock),
            repairs: self.repairs.clone(),
            recheck: Arc::new(GoalRechecker {
                rechecks: RecheckBatcher::new(self.source.clone()),
                goals: self.goals.clone(),
            }),
            programs: trued_worker::ProgramRunner::new(self.config.worker.exec),
            notifications: self.notifications.clone(),
            trigger: self.trigger.clone(),
            metrics: self.loops.clone(),
            rng: Arc::clone(&self.rng),
        };
        self.watch_goals(shutdown, None);
        self.start_shared_tasks(shutdown);
        if let Some(redis) = self.redis.clone() {
            let notifications = self.notifications.clone();
            shutdown.spawn("reminders", move |stop| redis.clone().receive_notifications(notifications.clone(), stop));
        }
        shutdown.spawn_once(worker.run(shutdown.token()));
        start_heartbeat(&self.db, shutdown, &credentials.component.id, &self.clock);
        Ok(())
    }

    /// Serves the health and metrics endpoints of a component that has no API.
    pub fn serve_metrics(&self, shutdown: &Shutdown, listener: TcpListener) {
        let part = trued_api::probes::ProbeState {
            db: self.db.clone(),
            outbox: self.outbox(),
            shutdown_requested: shutdown.draining(),
            stopping: shutdown.token(),
            metrics: Arc::new(Metrics::default().with_loops(&self.loops)),
            degraded_check: None,
        };
        shutdown.spawn_once(async move {
            if let Err(error) = trued_api::probes::serve(listener, part).await {
                tracing::warn!(error = &error as &dyn std::error::Error, "health and metrics server failed");
            }
        });
    }

    /// Starts the database pool monitor and the Redis sender, once per process.
    fn start_shared_tasks(&self, shutdown: &Shutdown) {
        if !self.monitor_started.swap(true, Ordering::Relaxed) {
            start_pool_monitor(&self.db, shutdown);
        }
        let redis = self.sender.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(redis) = redis {
            shutdown.spawn("Redis", move |stop| redis.clone().send(stop));
        }
    }

    /// Starts watching goal and repair files, once per process, so that rechecks and the API see
    /// edits. Repair definitions are saved to `definition_store`, if given.
    fn watch_goals(&self, shutdown: &Shutdown, definition_store: Option<Database>) {
        if self.watcher_started.swap(true, Ordering::Relaxed) {
            return;
        }
        let (files, poll) = (Arc::clone(&self.files), self.config.goals.poll_interval);
        let (directories, current) = (self.directories.clone(), self.repairs.clone());
        shutdown.spawn("files", move |stop| {
            let mut repairs = RepairWatcher::new(directories.clone(), current.clone(), definition_store.clone());
            let files = Arc::clone(&files);
            async move {
                loop {
                    repairs.save().await;
                    tokio::select! {
                        () = stop.cancelled() => return,
                        () = wait_for_reload(poll) => {}
                    }
                    repairs.reload().await;
                    if let Err(error) = files.lock().await.refresh().await {
                        tracing::warn!(error, "cannot read goal files; keeping the active goals");
                    }
                }
            }
        });
    }

    fn controller_settings(&self) -> trued_controller::ControllerSettings {
        let config = &self.config;
        let to_duration =
            |time: trued_model::Millis| Duration::from_millis(u64::try_from(time).unwrap_or_default());
        trued_controller::ControllerSettings {
            schedule: Some(config.goals.schedule.clone()),
            reload_interval: config.goals.poll_interval,
            max_concurrent_evaluations: config.goals.concurrency,
            dispatch_interval: config.dispatch.interval,
            max_in_flight: config.dispatch.in_flight,
            max_utilization: config.fleet.max_utilization,
            grace_period: to_duration(config.fleet.grace),
            rack_grace_period: to_duration(config.fleet.rack_grace),
            overrides: self.configured_overrides.to_vec(),
            heartbeat: HeartbeatConfig { online: config.heartbeat.interval, timeout: config.heartbeat.timeout, ..HeartbeatConfig::default() },
            scan_batch_size: config.background_scan.batch_size.into(),
            scan_period: config.background_scan.interval,
            retention: trued_controller::Retention {
                findings: config.retention.findings,
                attempts: config.retention.attempts,
                routine: config.retention.maintenance,
                evaluations: config.retention.evaluations,
                pushes: config.retention.pushes,
                audit_log: config.retention.audit,
                ..trued_controller::Retention::default()
            },
            backpressure: trued_controller::backpressure::BackpressureThresholds {
                round_trip: config.backpressure.max_latency,
                lag: config.backpressure.max_replication_lag,
            },
        }
    }

    fn outbox(&self) -> Option<Outbox> {
        self.redis.as_ref().map(|redis| redis.outbox().clone())
    }

    /// Starts a router. `anonymous_access` is the access granted without credentials.
    ///
    /// # Errors
    /// Fails if the credentials contain an invalid key or the router's files cannot be read.
    pub fn start_router(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
        listener: TcpListener,
        anonymous_access: Option<Access>,
        metrics: RouterMetrics,
    ) -> anyhow::Result<()> {
        let authorizer = route::authorizer(&self.config.router, anonymous_access)?;
        let inputs = RouterInputs {
            config: &self.config,
            db: self.db.clone(),
            fleet: &self.fleet,
            credentials,
            trigger: self.trigger.clone(),
            outbox: self.outbox(),
            router_metrics: metrics,
            clock: &self.clock,
        };
        inputs.start(shutdown, listener, None, authorizer)?;
        start_heartbeat(&self.db, shutdown, &credentials.component.id, &self.clock);
        Ok(())
    }
}

/// Runs the pool monitor until all other tasks have finished. Attempt results are written during
/// shutdown, and the database may recover in that time.
pub fn start_pool_monitor(db: &Database, shutdown: &Shutdown) {
    let db = db.clone();
    shutdown.spawn_support("database", move |stop| {
        let db = db.clone();
        async move { db.run_monitor(stop).await }
    });
}

/// Interval between component heartbeats. Revocation is checked every second, because agents soon
/// reject a revoked component and its work would fail.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// Returns a clock synchronized with the database, if the database responds.
pub async fn database_clock(db: &Database) -> SyncedClock {
    let clock = SyncedClock::default();
    sync_clock(&clock, db).await;
    clock
}

async fn sync_clock(clock: &SyncedClock, db: &Database) {
    if let Ok(now) = db.now().await {
        clock.sync(now);
    }
}

/// Records that a component has started, then sends heartbeats and resynchronizes its clock. Shuts
/// the process down if the component is revoked.
pub fn start_heartbeat(db: &Database, shutdown: &Shutdown, id: &str, clock: &SyncedClock) {
    let (db, id, clock, process) = (db.clone(), id.to_owned(), clock.clone(), shutdown.clone());
    shutdown.spawn("presence", move |_| heartbeat_loop(db.clone(), id.clone(), clock.clone(), process.clone()));
}

async fn heartbeat_loop(db: Database, id: String, clock: SyncedClock, process: Shutdown) {
    let (mut is_first, mut last_heartbeat, stop) = (true, None::<Instant>, process.token());
    loop {
        if last_heartbeat.is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL) {
            last_heartbeat = Some(Instant::now());
            if let Err(error) = components::record_heartbeat(&db, &id, is_first).await {
                tracing::debug!(error = &error as &dyn std::error::Error, "cannot record component heartbeat");
            } else {
                is_first = false;
            }
            sync_clock(&clock, &db).await;
        }
        if components::is_revoked(&db, &id).await.unwrap_or(false) {
            tracing::error!(part = id, "this component was revoked; shutting down");
            process.begin();
            return;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
        }
    }
}

/// Creates the Redis client, if Redis is configured.
pub(crate) fn redis(
    config: &Config,
    fleet: &str,
    rng: &Arc<Rng>,
) -> anyhow::Result<Option<RedisTransport>> {
    let queue = &config.queue;
    if queue.redis_url.is_empty() {
        return Ok(None);
    }
    let settings = RedisSettings {
        url: queue.redis_url.clone(),
        password_file: queue.redis_password_file.clone(),
        window: queue.redis_max_notifications,
    };
    let redis = RedisTransport::new(&settings, fleet, Arc::clone(rng));
    Ok(Some(redis.map_err(|problem| CliError::usage(problem.to_string()).hint("check queue.redis"))?))
}
