//! `trued serve`, `worker`, `router` and `agent`, and the component wiring that `trued up` shares
//! with them.

pub mod goal_source;
pub mod files;
pub mod sighup;
pub mod wiring;
pub mod api_listener;
pub mod notify;
pub mod repairs;
pub mod route;

use super::args::{AgentArgs, GlobalArgs, RouterArgs, ServeArgs, WorkerArgs};
use super::failure::{Exit, CliError};
use super::{credentials, migrate, settings};
use trued_agent::{AgentError, Listen, AgentOptions, PushSettings, InventoryScanSettings};
use trued_config::Config;
use trued_model::rng::Rng;
use trued_model::grant::Role;
use trued_queue::ReconcileTrigger;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::metrics::Metrics;
use wiring::{ProcessContext, ControllerInputs};
use api_listener::ApiListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Shutdown timeout for everything except running attempts.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(9);

/// Timing of a graceful shutdown.
#[derive(Debug, Clone, Copy)]
pub struct ShutdownTiming {
    /// How long the process keeps serving while it reports not ready.
    pub drain: Duration,
    /// Time allowed for all tasks to finish after the drain.
    pub timeout: Duration,
}

impl ShutdownTiming {
    fn from_config(config: &Config, api: bool, worker: bool) -> Self {
        let drain = if api { config.http.shutdown_delay } else { Duration::ZERO };
        let timeout =
            if worker { SHUTDOWN_TIMEOUT.max(config.worker.shutdown_grace + HAND_BACK_TIMEOUT) } else { SHUTDOWN_TIMEOUT };
        Self { drain, timeout }
    }
}

/// Time to hand attempts back after the grace period. An attempt that runs a subprocess is handed
/// back only after the subprocess exits.
const HAND_BACK_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `trued serve`.
///
/// # Errors
/// Fails if the controller cannot start.
pub async fn serve(global: &GlobalArgs, args: ServeArgs) -> anyhow::Result<Exit> {
    let flags = [
        ("--database-url", "database.url", args.database_url),
        ("--listen", "http.listen", args.listen.map(|address| address.to_string())),
        ("--schedule", "goals.schedule", args.schedule),
        ("--grace", "fleet.grace", args.grace),
    ];
    let (layers, config) = settings::with_flags(global, &flags)?;
    let url = settings::require_database_url(config.database_url.clone())?;
    let controller = credentials::read(&args.credentials, Role::Controller)?;
    let worker = args.worker_credentials.as_deref().filter(|_| args.worker);
    let worker = worker.map(|path| credentials::read(path, Role::Worker)).transpose()?;
    let api_listener = ApiListener::open(&layers, &config).await?;
    let (db, fleet) = migrate::open_current(&url).await?;
    credentials::check_fleet(&args.credentials, &controller, &fleet)?;
    credentials::check_current(&db, &controller).await?;
    if let (Some(path), Some(worker)) = (&args.worker_credentials, &worker) {
        credentials::check_fleet(path, worker, &fleet)?;
    }
    let revoked = match &worker {
        Some(credentials) => trued_db::components::is_revoked(&db, &credentials.component.id).await?,
        None => false,
    };
    if revoked {
        tracing::error!("the worker in --worker-enrolment was revoked; running the controller without it");
    }
    let worker = worker.filter(|_| !revoked);
    if let Some(worker) = &worker {
        credentials::check_current(&db, worker).await?;
    }
    let goals = files::directory(&layers, &config);
    let timing = ShutdownTiming::from_config(&config, true, worker.is_some());
    let runtime = ProcessContext::new(global, config, db, fleet, goals).await?;
    let shutdown = Shutdown::new();
    sighup::install(&shutdown, global, layers, "reloading goals, repairs and the certificate");
    let url = api_listener.url.clone();
    let metrics = Metrics::default();
    runtime.start_controller(&shutdown, ControllerInputs { credentials: &controller, api_listener, metrics }).await?;
    if let Some(worker) = worker {
        runtime.start_worker(&shutdown, &worker)?;
    }
    eprintln!("ready: {url}");
    notify::ready(&shutdown);
    run_until_stopped(&shutdown, timing).await
}

/// Runs `trued worker`.
///
/// # Errors
/// Fails if the worker cannot start.
pub async fn worker(global: &GlobalArgs, args: WorkerArgs) -> anyhow::Result<Exit> {
    let flags = [("--database-url", "database.url", args.database_url)];
    let (layers, config) = settings::with_flags(global, &flags)?;
    let url = settings::require_database_url(config.database_url.clone())?;
    let credentials = credentials::read(&args.credentials, Role::Worker)?;
    let (db, fleet) = migrate::open_current(&url).await?;
    credentials::check_fleet(&args.credentials, &credentials, &fleet)?;
    credentials::check_current(&db, &credentials).await?;
    let goals = files::directory(&layers, &config);
    let timing = ShutdownTiming::from_config(&config, false, true);
    let metrics_listener = match config.worker.metrics_listen {
        Some(address) => Some(trued_api::bind(address, &layers.describe_source("worker.listen", None)).await?),
        None => None,
    };
    let runtime = ProcessContext::new(global, config, db, fleet, goals).await?;
    let shutdown = Shutdown::new();
    sighup::install(&shutdown, global, layers, "reloading goals and repairs");
    runtime.start_worker(&shutdown, &credentials)?;
    if let Some(listener) = metrics_listener {
        runtime.serve_metrics(&shutdown, listener);
    }
    eprintln!("ready: worker {}", credentials.component.name);
    notify::ready(&shutdown);
    run_until_stopped(&shutdown, timing).await
}

/// Runs `trued router`.
///
/// # Errors
/// Fails if the router cannot start.
pub async fn router(global: &GlobalArgs, args: RouterArgs) -> anyhow::Result<Exit> {
    let flags = [
        ("--database-url", "database.url", args.database_url),
        ("--listen", "router.listen", args.listen.map(|address| address.to_string())),
    ];
    let (layers, config) = settings::with_flags(global, &flags)?;
    let url = settings::require_database_url(config.database_url.clone())?;
    let credentials = credentials::read(&args.credentials, Role::Router)?;
    let listen_source = layers.describe_source("router.listen", Some("--listen"));
    let listener = trued_api::bind_anywhere(config.router.listen, &listen_source).await?;
    let (metrics, router_metrics) = Metrics::with_router();
    let metrics_listener = match config.router.metrics_listen {
        Some(address) => Some((trued_api::bind(address, &layers.describe_source("router.pages", None)).await?, metrics)),
        None => None,
    };
    let authorizer = route::authorizer(&config.router, route::anonymous_access(&config.router))?;
    let (db, fleet) = migrate::open_current(&url).await?;
    if let Some(file) = &config.database_password_file {
        db.set_password_file(file.clone());
    }
    credentials::check_fleet(&args.credentials, &credentials, &fleet)?;
    credentials::check_current(&db, &credentials).await?;
    let timing = ShutdownTiming { drain: config.http.shutdown_delay, timeout: SHUTDOWN_TIMEOUT.max(config.router.shutdown_grace) };
    let shutdown = Shutdown::new();
    sighup::install(&shutdown, global, layers, "reloading tokens and the certificate");
    let address = config.router.base_url(listener.local_addr()?);
    wiring::start_pool_monitor(&db, &shutdown);
    let clock = wiring::database_clock(&db).await;
    wiring::start_heartbeat(&db, &shutdown, &credentials.component.id, &clock);
    let rng = Arc::new(Rng::new(credentials::seed()?));
    let redis = wiring::redis(&config, &fleet.fleet_id, &rng)?;
    let outbox = redis.as_ref().map(|redis| redis.outbox().clone());
    if let Some(redis) = redis {
        shutdown.spawn("Redis", move |stop| redis.clone().send(stop));
    }
    let registry_db = db.clone();
    let routing = route::RouterInputs {
        config: &config,
        db,
        fleet: &fleet,
        credentials: &credentials,
        trigger: ReconcileTrigger::remote_only(outbox.clone()),
        outbox,
        router_metrics,
        clock: &clock,
    };
    let agents = routing.start(&shutdown, listener, metrics_listener, authorizer)?;
    route::wait_until_trusted(&registry_db, &agents, &shutdown).await;
    eprintln!("ready: router {} at {address}", credentials.component.name);
    notify::ready(&shutdown);
    run_until_stopped(&shutdown, timing).await
}

/// Runs `trued agent`.
///
/// # Errors
/// Fails if the agent cannot start.
pub async fn agent(global: &GlobalArgs, args: AgentArgs) -> anyhow::Result<Exit> {
    let flags = [("--capacity", "agent.capacity", args.capacity)];
    let (layers, config) = settings::with_flags(global, &flags)?;
    let credentials = credentials::read(&args.credentials, Role::Agent)?;
    let options = agent_options(&config, AgentOptions::new(credentials, args.root, Listen::At(args.listen)));
    let shutdown = Shutdown::new();
    sighup::install(&shutdown, global, layers, "an agent has no files to reload");
    let stop = shutdown.token();
    let has_parent = args.until_stdin_closes;
    shutdown.spawn_once(async move {
        tokio::select! {
            () = wait_for_signal() => {}
            () = wait_for_stdin_eof(), if has_parent => {}
            () = stop.cancelled() => {}
        }
        stop.cancel();
    });
    trued_agent::run(options, shutdown.token(), |address| {
        notify::ready(&shutdown);
        // Under `trued up`, the parent prints the addresses.
        if !has_parent {
            eprintln!("ready: http://{address}");
        }
    })
    .await
    .map_err(|error| agent_failure(error, has_parent))?;
    notify::stopping(SHUTDOWN_TIMEOUT);
    shutdown.finish(SHUTDOWN_TIMEOUT).await;
    Ok(Exit::Done)
}

fn agent_options(config: &Config, options: AgentOptions) -> AgentOptions {
    let sweep = InventoryScanSettings { min_period: config.agent.scan_interval, ..InventoryScanSettings::default() };
    let agent = &config.agent;
    let pushes = PushSettings {
        max_concurrent_uploads: agent.max_concurrent_uploads,
        max_sessions: agent.max_open_pushes,
        ready_timeout: agent.push_idle_timeout,
        ..PushSettings::default()
    };
    AgentOptions {
        capacity: agent.capacity,
        bytes_per_second: agent.bytes_per_second,
        pack_verify_rate: agent.pack_verify_rate,
        sweep,
        max_reads: agent.max_concurrent_reads,
        pushes,
        fsck: agent.fsck.clone(),
        ..options
    }
}

/// Converts an agent error to a command error. A `child` of `trued up` gets no `--listen` hint,
/// because its parent assigns the address.
fn agent_failure(error: AgentError, child: bool) -> anyhow::Error {
    let usage = !matches!(error, AgentError::Io { .. });
    let address = matches!(error, AgentError::PortInUse { .. } | AgentError::Listen { .. });
    let error = anyhow::Error::from(error);
    if !usage {
        return error;
    }
    let failure = CliError::usage(super::failure::format_chain(&error));
    if address && !child { failure.hint("choose another address with --listen") } else { failure }.into()
}

/// Waits for Ctrl-C or SIGTERM, reports not ready for the drain period, then waits for all tasks. A
/// second signal skips the drain period.
///
/// # Errors
/// Fails if tasks are still running at the timeout.
pub async fn run_until_stopped(shutdown: &Shutdown, timing: ShutdownTiming) -> anyhow::Result<Exit> {
    let stop: CancellationToken = shutdown.token();
    tokio::select! {
        () = wait_for_signal() => {
            shutdown.start_draining();
            notify::stopping(timing.drain + timing.timeout);
            tokio::select! {
                () = tokio::time::sleep(timing.drain) => {}
                () = wait_for_signal() => {}
            }
        }
        () = stop.cancelled() => {}
    }
    if shutdown.finish(timing.timeout).await {
        return Ok(Exit::Done);
    }
    Err(CliError::new(Exit::TimedOut, "shutdown timed out with tasks still running").into())
}

/// Waits for Ctrl-C or SIGTERM.
pub async fn wait_for_signal() {
    let (Ok(mut interrupt), Ok(mut terminate)) =
        (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        tracing::warn!("cannot install signal handlers; graceful shutdown is unavailable");
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Waits until stdin closes, which means that the parent has exited.
async fn wait_for_stdin_eof() {
    let mut stdin = tokio::io::stdin();
    let mut buffer = [0; 64];
    while stdin.read(&mut buffer).await.is_ok_and(|count| count > 0) {}
}
