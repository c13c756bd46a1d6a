//! Wires up the components of one process and starts their tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use trued_admin::sampler::MetricsSampler;
use trued_admin::state::SignImportHook;
use trued_admin::{Admin, AdminHooks, ConfiguredLimits};
use trued_agent::layout::RootLayout;
use trued_api::ApiState;
use trued_config::Config;
use trued_controller::webhook::WebhookDispatcher;
use trued_controller::{Controller, HeartbeatConfig, removal_markers};
use trued_db::components::KeyStatus;
use trued_db::fleet::FleetIdentity;
use trued_db::{Database, Engine, address, components, goals_role, repositories};
use trued_goals::overrides::GoalOverride;
use trued_goals::session::{GoalError, GoalEvaluator, RecheckBatcher, RepositoryResolver};
use trued_model::fleet::Fileserver;
use trued_model::grant::{Action, Component, Credentials, Grant};
use trued_model::id::RepositoryId;
use trued_model::rng::Rng;
use trued_object_store::Store;
use trued_object_store::lfs::LfsStore;
use trued_planner::RepairRegistry;
use trued_queue::{AttemptNotifier, Outbox, ReconcileTrigger, RedisSettings, RedisTransport};
use trued_replication::push;
use trued_router::authorize::Access;
use trued_router::lfs::LfsSettings;
use trued_router::ssh::SshListener;
use trued_rpc::AgentClient;
use trued_runtime::clock::SyncedClock;
use trued_runtime::mtls::Identity;
use trued_runtime::shutdown::{Shutdown, wait_for_reload};
use trued_runtime::telemetry::metrics::Metrics;
use trued_runtime::telemetry::metrics::loops::LoopMetrics;
use trued_runtime::telemetry::metrics::router::RouterMetrics;
use trued_worker::Worker;

use crate::dependencies::{Dependencies, monitor_store};
use crate::error::{ServerError, format_chain};
use crate::files::{
    DefinitionDirectories, GoalRechecker, GoalReloader, OverrideSources, SharedGoals,
};
use crate::process::ApiListener;
use crate::repairs::{self, RepairWatcher};
use crate::route::{self, RouterInputs};
use crate::{credentials, settings, stores};

/// State shared by all components of one process.
pub struct ProcessContext {
    config: Config,
    db: Database,
    fleet: FleetIdentity,
    source: GoalEvaluator,
    repairs: RepairRegistry,
    goals: SharedGoals,
    configured_overrides: Arc<Vec<GoalOverride>>,
    directories: DefinitionDirectories,
    files: Arc<tokio::sync::Mutex<GoalReloader>>,
    watcher_started: AtomicBool,
    /// Percentage of the full dispatch and evaluation rate that backpressure allows.
    rate: Arc<AtomicU32>,
    lfs_store: Option<Store>,
    monitor_started: AtomicBool,
    redis: Option<RedisTransport>,
    /// The Redis transport, until its send task has been started.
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

/// What a router serves.
pub struct RouterProtocols {
    /// The socket for Git over HTTP.
    pub http: TcpListener,
    /// The socket and host keys, if SSH is enabled.
    pub ssh: Option<SshListener>,
    /// From [`ProcessContext::lfs_settings`].
    pub lfs: Option<Arc<LfsSettings>>,
}

impl ProcessContext {
    /// Creates the shared state and loads goals and repairs.
    ///
    /// # Errors
    /// Fails if a directory is missing or the database URL cannot be used for goals.
    pub async fn new(
        config: Config,
        db: Database,
        fleet: FleetIdentity,
        directories: DefinitionDirectories,
    ) -> anyhow::Result<Self> {
        let lfs_store = stores::lfs_store(&config)?;
        let clock = database_clock(&db).await;
        let source = goal_evaluator(&config, &db).await?;
        let repairs = repairs::load_initial(&directories, &db).await?;
        let goals = SharedGoals::default();
        let rng = Arc::new(Rng::new(credentials::random_seed()?));
        let redis = redis_transport(&config, &fleet.fleet_id, &rng)?;
        let outbox = redis.as_ref().map(|redis| redis.outbox().clone());
        let configured_overrides =
            config.goals.overrides.iter().cloned().map(settings::goal_override).collect();
        let configured_overrides: Arc<Vec<GoalOverride>> = Arc::new(configured_overrides);
        let overrides =
            OverrideSources { db: db.clone(), configured: Arc::clone(&configured_overrides) };
        let files = GoalReloader::open(
            directories.goals.as_deref(),
            source.clone(),
            repairs.clone(),
            goals.clone(),
            overrides,
        )
        .await?;
        Ok(Self {
            config,
            db,
            fleet,
            source,
            repairs,
            goals,
            configured_overrides,
            directories,
            files: Arc::new(tokio::sync::Mutex::new(files)),
            watcher_started: AtomicBool::new(false),
            lfs_store,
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

    /// Publishes the settings that goals and workers take from a controller.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn publish_settings(&self) -> anyhow::Result<()> {
        let backup_url = self.config.backup.url.as_ref().map(ToString::to_string);
        trued_db::backups::publish_store(&self.db, backup_url.as_deref()).await?;
        let lfs_url = self.config.lfs.url.as_ref().map(ToString::to_string);
        Ok(trued_db::lfs::publish_store(&self.db, lfs_url.as_deref()).await?)
    }

    /// Starts a controller and the API, after [`Self::publish_settings`].
    ///
    /// # Errors
    /// Fails if the credentials contain an invalid key.
    pub async fn start_controller(
        &self,
        shutdown: &Shutdown,
        inputs: ControllerInputs<'_>,
    ) -> anyhow::Result<()> {
        let agents = AgentClient::new(inputs.credentials)?.with_clock(&self.clock);
        let previous = credentials::previous(inputs.credentials);
        let previous_agents = previous.as_ref().map(AgentClient::new).transpose()?;
        let library = self.files.lock().await.library();
        let controller = Controller {
            name: inputs.credentials.component.name.clone(),
            settings: self.controller_settings(),
            database: self.db.clone(),
            source: self.source.clone(),
            goals: library,
            repairs: self.repairs.clone(),
            agents,
            previous_agents: previous_agents.map(|agents| agents.with_clock(&self.clock)),
            notifier: self.notifications.clone(),
            trigger: self.trigger.clone(),
            metrics: Arc::new(trued_controller::ControllerMetrics {
                loops: self.loops.clone(),
                ..Default::default()
            }),
            rate: Arc::clone(&self.rate),
            rng: Arc::clone(&self.rng),
        };
        let metrics =
            inputs.metrics.with_loops(&self.loops).with_traffic(&controller.metrics.traffic);
        let api = self.api(shutdown, inputs.credentials, metrics)?;
        let admin = api.admin.clone();
        shutdown.spawn("metrics", move |_| {
            let admin = admin.clone();
            async move { admin.sampler.run_refresh_loop(&admin).await }
        });
        self.watch_goals(shutdown, Some(self.db.clone()));
        self.start_shared_tasks(shutdown);
        if let Some(redis) = self.redis.clone() {
            let trigger = self.trigger.clone();
            shutdown.spawn("triggers", move |stop| {
                redis.clone().receive_triggers(trigger.clone(), stop)
            });
        }
        let to_settings = |webhook| settings::webhook_settings(webhook, &self.config.trusted_roots);
        let webhooks = self.config.webhooks.iter().cloned().map(to_settings).collect();
        let fleet = self.fleet.fleet_id.clone();
        let holder = format!("{}-{:016x}", inputs.credentials.component.name, self.rng.next());
        let rng = Arc::clone(&self.rng);
        let dispatcher =
            WebhookDispatcher { database: self.db.clone(), webhooks, fleet, holder, rng };
        dispatcher.start(shutdown).map_err(|error| ServerError::invalid(error.to_string()))?;
        shutdown.spawn_once(controller.run(shutdown.token()));
        let ApiListener { listener, certificate, metrics_listener, join_listener, .. } =
            inputs.api_listener;
        if let Some(socket) = join_listener {
            let identity = Identity::of(inputs.credentials)?;
            trued_api::join::start(socket, &identity, api.admin.clone(), shutdown)?;
        }
        if let Some(socket) = metrics_listener {
            let probes = trued_api::probes::serve_controller(socket, api.clone(), shutdown.clone());
            shutdown.spawn_once(probes);
        }
        let proxies = self.config.http.trusted_proxies.clone();
        shutdown.spawn_once(trued_api::serve(
            listener,
            certificate,
            proxies,
            api,
            shutdown.clone(),
        ));
        self.start_heartbeat(shutdown, inputs.credentials, None);
        Ok(())
    }

    /// Starts a worker.
    ///
    /// # Errors
    /// Fails if the credentials contain an invalid key.
    pub fn start_worker(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
    ) -> anyhow::Result<()> {
        let lease =
            Duration::from_millis(u64::try_from(self.config.worker.lease).unwrap_or_default());
        let backup_store = stores::backup_store(&self.config)?;
        monitor_store(backup_store.as_ref(), shutdown);
        let worker = Worker {
            name: credentials.component.name.clone(),
            settings: trued_worker::WorkerSettings {
                concurrency: self.config.worker.concurrency,
                lease,
                renew_interval: lease / 3,
                poll_interval: self.config.queue.poll_interval,
                shutdown_grace: self.config.worker.shutdown_grace,
                mirror_cache_bytes: self.config.worker.mirror_cache_size.unsigned_abs(),
                git_memory: self.config.worker.git_memory.map(i64::unsigned_abs),
                outbound: trued_worker::OutboundSettings {
                    roots: self.config.trusted_roots.clone(),
                    proxies: trued_runtime::http::Proxies::from_env()?,
                    allowed_networks: self.config.allowed_networks.clone(),
                },
                ..trued_worker::WorkerSettings::default()
            },
            database: self.db.clone(),
            agents: AgentClient::new(credentials)?.with_clock(&self.clock),
            coordinator: Arc::new(self.push_coordinator(shutdown, credentials)?),
            repairs: self.repairs.clone(),
            recheck: Arc::new(GoalRechecker {
                rechecks: RecheckBatcher::new(self.source.clone()),
                goals: self.goals.clone(),
            }),
            programs: trued_worker::ProgramRunner::new(self.config.worker.exec),
            stores: trued_worker::Stores {
                backup: backup_store.clone(),
                lfs: self.lfs_store(),
                scratch: (self.config.worker.scratch_directory.clone())
                    .unwrap_or_else(std::env::temp_dir),
            },
            notifications: self.notifications.clone(),
            trigger: self.trigger.clone(),
            metrics: self.loops.clone(),
            rng: Arc::clone(&self.rng),
        };
        self.watch_goals(shutdown, None);
        self.start_shared_tasks(shutdown);
        if let Some(redis) = self.redis.clone() {
            let notifications = self.notifications.clone();
            shutdown.spawn("notifications", move |stop| {
                redis.clone().receive_notifications(notifications.clone(), stop)
            });
        }
        let process = shutdown.clone();
        shutdown.spawn_once(async move {
            // Attempts claimed earlier would fail and count against their findings.
            route::wait_until_trusted(&worker.database, &worker.agents, &process).await;
            Box::pin(worker.run(process.token())).await;
        });
        self.start_heartbeat(shutdown, credentials, backup_store);
        Ok(())
    }

    /// Serves the health and metrics endpoints of a component that has no API.
    pub fn serve_metrics(&self, shutdown: &Shutdown, listener: TcpListener) {
        let probe_state = trued_api::probes::ProbeState {
            db: self.db.clone(),
            outbox: self.outbox(),
            metrics: Metrics::default().with_loops(&self.loops),
            degraded_check: None,
        };
        shutdown.spawn_once(trued_api::probes::serve(listener, probe_state, shutdown.clone()));
    }

    fn lfs_store(&self) -> Option<LfsStore> {
        self.lfs_store.clone().map(|store| LfsStore::new(store, &self.fleet.fleet_id))
    }

    /// Only workers pass a `backup_store`, because the hosts of other components need not mount it.
    fn start_heartbeat(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
        backup_store: Option<Store>,
    ) {
        let dependencies =
            Dependencies { lfs_store: self.lfs_store.clone(), backup_store, redis: self.outbox() };
        start_heartbeat(&self.db, shutdown, &credentials.component, &self.clock, dependencies);
    }

    /// Starts the LFS store's monitor and the Redis sender, once per process.
    fn start_shared_tasks(&self, shutdown: &Shutdown) {
        if !self.monitor_started.swap(true, Ordering::Relaxed) {
            monitor_store(self.lfs_store.as_ref(), shutdown);
        }
        let redis = self.sender.lock().take();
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
            let mut repairs =
                RepairWatcher::new(directories.clone(), current.clone(), definition_store.clone());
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
        let to_duration = |time: trued_model::DurationMs| {
            Duration::from_millis(u64::try_from(time).unwrap_or_default())
        };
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
            heartbeat: HeartbeatConfig {
                online: config.heartbeat.interval,
                timeout: config.heartbeat.timeout,
                ..HeartbeatConfig::default()
            },
            scan_batch_size: config.background_scan.batch_size.into(),
            scan_period: config.background_scan.interval,
            retention: trued_controller::Retention {
                findings: config.retention.findings,
                attempts: config.retention.attempts,
                routine: config.retention.maintenance,
                evaluations: config.retention.evaluations,
                audit_log: config.retention.audit,
                traffic: config.retention.traffic,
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

    /// Loads what a router needs to serve Git LFS.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn lfs_settings(&self) -> anyhow::Result<Option<Arc<LfsSettings>>> {
        let store = self.lfs_store.as_ref();
        route::lfs_settings(&self.config, store, &self.db, &self.fleet.fleet_id, &self.clock).await
    }

    /// Starts a router. `anonymous_access` is the access granted without credentials.
    ///
    /// # Errors
    /// Fails if the credentials contain an invalid key or the router's files cannot be read.
    pub fn start_router(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
        protocols: RouterProtocols,
        anonymous_access: Option<Access>,
        metrics: RouterMetrics,
    ) -> anyhow::Result<()> {
        let RouterProtocols { http, ssh, lfs } = protocols;
        let authorizer = route::authorizer(&self.config, anonymous_access)?;
        let inputs = RouterInputs {
            config: &self.config,
            db: self.db.clone(),
            fleet: &self.fleet,
            credentials,
            trigger: self.trigger.clone(),
            outbox: self.outbox(),
            router_metrics: metrics,
            clock: &self.clock,
            lfs,
        };
        inputs.start(shutdown, http, ssh, None, authorizer)?;
        self.start_heartbeat(shutdown, credentials, None);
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
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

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

/// Records that a component has started, then sends heartbeats with the state of its dependencies
/// and resynchronizes its clock. Completes a rotation to the component's key, and shuts the process
/// down if that key is revoked or replaced.
pub(crate) fn start_heartbeat(
    db: &Database,
    shutdown: &Shutdown,
    component: &Component,
    clock: &SyncedClock,
    dependencies: Dependencies,
) {
    let (db, component) = (db.clone(), component.clone());
    let (clock, process) = (clock.clone(), shutdown.clone());
    shutdown.spawn("component-heartbeat", move |_| {
        let dependencies = dependencies.clone();
        heartbeat_loop(db.clone(), component.clone(), clock.clone(), dependencies, process.clone())
    });
}

async fn heartbeat_loop(
    db: Database,
    component: Component,
    clock: SyncedClock,
    dependencies: Dependencies,
    process: Shutdown,
) {
    let Component { id, public_key, .. } = component;
    let (mut is_first, mut last_heartbeat, stop) = (true, None::<Instant>, process.token());
    loop {
        if last_heartbeat.is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL) {
            last_heartbeat = Some(Instant::now());
            let recorded = async {
                components::record_dependency_errors(&db, &dependencies.errors(&id)).await?;
                components::record_heartbeat(&db, &id, is_first).await
            };
            if let Err(error) = recorded.await {
                tracing::debug!(
                    error = &error as &dyn std::error::Error,
                    "cannot record component heartbeat"
                );
            } else {
                is_first = false;
            }
            sync_clock(&clock, &db).await;
        }
        // A failed query is repeated in the next round.
        let problem = match components::key_status(&db, &id, public_key).await {
            Ok(KeyStatus::Revoked) => Some("this component was revoked"),
            Ok(KeyStatus::Replaced) => Some("this component's key was replaced"),
            Ok(KeyStatus::Next) => {
                if components::promote(&db, &id, public_key).await.unwrap_or(false) {
                    tracing::info!(component = id, "key rotation completed");
                }
                None
            }
            Ok(KeyStatus::Current | KeyStatus::Unknown) | Err(_) => None,
        };
        if let Some(problem) = problem {
            tracing::error!(component = id, "{problem}; shutting down");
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
///
/// # Errors
/// Fails if the Redis settings are invalid.
pub fn redis_transport(
    config: &Config,
    fleet: &str,
    rng: &Arc<Rng>,
) -> anyhow::Result<Option<RedisTransport>> {
    let configured = &config.redis;
    if configured.url.is_empty() {
        return Ok(None);
    }
    let settings = RedisSettings {
        url: configured.url.clone(),
        password_file: configured.password_file.clone(),
        window: configured.max_notifications,
    };
    let redis = RedisTransport::new(&settings, fleet, Arc::clone(rng));
    Ok(Some(
        redis
            .map_err(|problem| ServerError::invalid(problem.to_string()).hint("check redis.url"))?,
    ))
}

/// Warning shown in `status` and the log when goals have no dedicated role.
const NO_ROLE_WARNING: &str = "goals run read-only as the main role; run `trued migrate` as a role that can create roles to \
     add a dedicated one, or set database.goals_url";

/// Builds the goal evaluator. It queries the fleet's database under the goals role, and any other
/// configured databases.
///
/// # Errors
/// Fails on an unsupported URL or a database error.
pub async fn goal_evaluator(config: &Config, db: &Database) -> anyhow::Result<GoalEvaluator> {
    let usage_error = |problem: GoalError| ServerError::invalid(problem.message);
    // Any host works for parsing the rest of the URL. Sessions connect to whichever server is
    // current.
    let first_url = address::split_hosts(db.url()).swap_remove(0);
    let mut source = GoalEvaluator::new(&first_url)
        .map_err(usage_error)?
        .with_names(Arc::new(DatabaseNameResolver(db.clone())));
    let is_configured_database = config.database_url.is_empty() || config.database_url == db.url();
    if is_configured_database && !config.goals_url.is_empty() {
        source = source.with_url(&address::split_hosts(&config.goals_url).swap_remove(0)).map_err(|problem| {
            usage_error(problem).hint("database.goals_url must point to the fleet's PostgreSQL database, with another \
                 role")
        })?;
    } else if db.engine() == Engine::Postgres {
        let login = goals_role::credentials(db).await.context("reading the goals role")?;
        let login = login.and_then(role_and_password);
        let has_dedicated_role = login.is_some();
        source = if let Some((role, password)) = login {
            source.with_login(&role, &password)
        } else {
            tracing::warn!("{NO_ROLE_WARNING}");
            source.with_note(Some(NO_ROLE_WARNING.to_owned()))
        };
        let login_db = db.clone();
        source = source.with_login_provider(Arc::new(move || {
            let db = login_db.clone();
            async move {
                match goals_role::credentials(&db).await.ok().flatten().and_then(role_and_password)
                {
                    None if !has_dedicated_role => db.current_credentials().await,
                    login => login,
                }
            }
            .boxed()
        }));
    }
    let main_db = db.clone();
    source = source.with_admin_login_provider(Arc::new(move || {
        let db = main_db.clone();
        async move { db.current_credentials().await }.boxed()
    }));
    if address::split_hosts(db.url()).len() > 1 {
        let host_db = db.clone();
        source = source.with_host(Arc::new(move || host_db.host()));
    }
    for (name, url) in &config.databases {
        source = source.with_database(name, url).map_err(usage_error)?;
    }
    Ok(source)
}

fn role_and_password(login: goals_role::RoleCredentials) -> Option<(String, String)> {
    Some((login.role, login.password?))
}

/// Resolves repository names and IDs from the fleet's database.
struct DatabaseNameResolver(Database);

impl RepositoryResolver for DatabaseNameResolver {
    fn ids<'a>(
        &'a self,
        names: &'a [String],
    ) -> BoxFuture<'a, Result<BTreeMap<String, RepositoryId>, String>> {
        async move {
            let ids = repositories::ids_by_name(&self.0, names).await;
            ids.map_err(|error| format_chain(&error.into()))
        }
        .boxed()
    }

    fn name(&self, id: RepositoryId) -> BoxFuture<'_, Result<Option<String>, String>> {
        async move {
            let found = repositories::by_id(&self.0, id).await;
            let found = found.map_err(|error| format_chain(&error.into()))?;
            Ok(found.map(|repository| repository.name))
        }
        .boxed()
    }
}

impl ProcessContext {
    /// Builds the API state for this process.
    fn api(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
        metrics: Metrics,
    ) -> anyhow::Result<ApiState> {
        Ok(ApiState {
            admin: Admin {
                db: self.db.clone(),
                source: self.source.clone(),
                limits: ConfiguredLimits {
                    repairs: self.repairs.clone(),
                    in_flight: self.config.dispatch.in_flight,
                },
                config_overrides: Arc::clone(&self.configured_overrides),
                hooks: self.hooks(
                    self.import_signer(credentials)?,
                    &Arc::new(self.push_coordinator(shutdown, credentials)?),
                ),
                fleet: self.fleet.fleet_id.clone(),
                component_id: credentials.component.id.clone(),
                checksum_key: self.fleet.checksum_key.clone(),
                clone_base: self.config.router.url.clone(),
                ssh_base: self.config.ssh.url.clone(),
                lfs: self.lfs_store(),
                max_utilization: self.config.fleet.max_utilization,
                outbox: self.outbox(),
                rate_percent: Arc::clone(&self.rate),
                sampler: Arc::new(MetricsSampler::new(metrics, self.config.goals.schedule.clone())),
                stopping: shutdown.token(),
            },
            auth: trued_api::auth::AuthConfig {
                trusts_loopback: self.config.http.trusts_loopback,
                secure: self.config.http.certificate.is_some(),
            },
            shutdown_requested: shutdown.draining(),
        })
    }

    /// Returns a function that signs import grants with this component's key.
    fn import_signer(&self, credentials: &Credentials) -> anyhow::Result<Arc<SignImportHook>> {
        let key =
            credentials.signing_key().context("the credentials contain no valid signing key")?;
        let (fleet, component_id) = (self.fleet.fleet_id.clone(), credentials.component.id.clone());
        Ok(Arc::new(move |id: RepositoryId, fileserver: &Fileserver, client_key, expires_at| {
            let grant = Grant {
                fleet: fleet.clone(),
                component: component_id.clone(),
                action: Action::Import,
                repository: Some(id),
                holder: Some(client_key),
                destination: fileserver.endpoint(),
                source: None,
                epoch: None,
                expires_at,
            };
            grant.sign(&key)
        }))
    }

    /// Builds the push coordinator that applies the ref changes of operators and repairs.
    fn push_coordinator(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
    ) -> anyhow::Result<push::PushCoordinator> {
        Ok(push::PushCoordinator {
            settings: settings::push_settings(&self.config.push),
            reconcile_trigger: self.trigger.clone(),
            tasks: shutdown.clone(),
            ..push::PushCoordinator::for_server(
                &credentials.component.name,
                self.db.clone(),
                AgentClient::new(credentials)?.with_clock(&self.clock),
                self.fleet.checksum_key.clone(),
                Arc::clone(&self.rng),
            )
        })
    }

    /// Builds the callbacks through which admin operations reach goals, pushes and agents.
    fn hooks(
        &self,
        sign_import: Arc<SignImportHook>,
        coordinator: &Arc<push::PushCoordinator>,
    ) -> AdminHooks {
        let (trigger, goals, files) =
            (self.trigger.clone(), self.goals.clone(), Arc::clone(&self.files));
        let (tasks, events) = (coordinator.tasks.tasks(), self.trigger.clone());
        let [for_ref_changes, for_set_head, for_is_empty, for_populate, for_markers] =
            std::array::from_fn(|_| Arc::clone(coordinator));
        let [for_undo, for_forced] = std::array::from_fn(|_| Arc::clone(coordinator));
        AdminHooks {
            sign_import,
            undo: Arc::new(move |id, order| {
                let coordinator = Arc::clone(&for_undo);
                async move { push::undo(&coordinator, id, order).await }.boxed()
            }),
            find_forced: Arc::new(move |id, updates| {
                let coordinator = Arc::clone(&for_forced);
                async move { push::find_forced(&coordinator, id, updates).await }.boxed()
            }),
            raise: Arc::new(move |event| events.raise(event)),
            evaluate: Arc::new(move |names: &[String]| {
                for name in names {
                    trigger.evaluate(Some(name));
                }
            }),
            replica_path: Arc::new(|server: &Fileserver, id| {
                replica_path(server.root.as_deref(), id)
            }),
            update_refs: Arc::new(move |id, actor, commands, atomic| {
                let coordinator = Arc::clone(&for_ref_changes);
                async move { push::update_refs(&coordinator, id, &actor, commands, atomic).await }
                    .boxed()
            }),
            set_head: Arc::new(move |id, actor, branch| {
                let coordinator = Arc::clone(&for_set_head);
                async move { push::set_head(&coordinator, id, &actor, &branch).await }.boxed()
            }),
            deliver_markers: Arc::new(move |id| {
                let coordinator = Arc::clone(&for_markers);
                async move {
                    removal_markers::deliver(&coordinator.database, &coordinator.agents, id..=id)
                        .await;
                }
                .boxed()
            }),
            is_empty: Arc::new(move |id| {
                let coordinator = Arc::clone(&for_is_empty);
                async move { push::is_empty(&coordinator, id).await }.boxed()
            }),
            populate: Arc::new(move |id, actor, listing, pack| {
                let coordinator = Arc::clone(&for_populate);
                async move { push::populate(&coordinator, id, &actor, listing, pack).await }.boxed()
            }),
            goals: Arc::new(move || goals.without_overrides()),
            reload_goals: Arc::new(move || {
                GoalReloader::catch_up(Arc::clone(&files), tasks.clone()).boxed()
            }),
        }
    }
}

fn replica_path(root: Option<&str>, id: RepositoryId) -> String {
    RootLayout::new(root.unwrap_or_default()).repository(id).display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_path_is_absolute_once_root_is_known() {
        let id = RepositoryId(258);
        assert_eq!(replica_path(Some("/data/fs-1"), id), "/data/fs-1/repositories/01/02/258.git");
        assert_eq!(replica_path(None, id), "repositories/01/02/258.git");
    }
}
