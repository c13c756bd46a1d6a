//! Runs a controller, worker, router or agent as a process.
//!
//! Each `run_*` function returns when the process is stopped. It calls `on_ready` with the address
//! or name of the component once it serves.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use tokio::io::AsyncReadExt as _;
use trued_agent::{AgentError, AgentHandle, AgentOptions, Listen, PackCheckerMode};
use trued_config::Config;
use trued_db::Database;
use trued_db::topology::fleet::FleetIdentity;
use trued_model::grant::Role;
use trued_model::rng::Rng;
use trued_notify::ReconcileTrigger;
use trued_rpc::AgentClient;
use trued_runtime::periodic::Ticker;
use trued_runtime::process_metrics;
use trued_runtime::random;
use trued_runtime::shutdown::Shutdown;

use crate::dependencies::{Dependencies, redis_transport, start_redis_sender};
use crate::error::{ServerError, format_chain};
use crate::heartbeat::{Heartbeat, database_clock};
use crate::listeners::{ApiListener, bind_if_set};
use crate::membership::{verify_membership, wait_until_trusted};
use crate::placement::RuledPlacement;
use crate::shutdown::{
    SHUTDOWN_TIMEOUT, ShutdownTiming, run_until_stopped, wait_for_signal, worker_timeout,
};
use crate::sighup::handle_sighup;
use crate::startup::Startup;
use crate::wiring::ProcessContext;
use crate::wiring::router::{self, RouterInputs, RouterListeners};
use crate::{
    ProcessConfig, credentials, database, lfs_choice, notify, probes, recovery_key, ssh, stores,
};

/// Options of a controller process.
#[derive(Debug)]
pub struct ControllerOptions {
    pub credentials: PathBuf,
    /// Credentials file of a worker to run in the same process.
    pub worker_credentials: Option<PathBuf>,
}

#[derive(Debug)]
pub struct AgentProcessOptions {
    pub credentials: PathBuf,
    /// Storage root.
    pub root: PathBuf,
    pub listen: SocketAddr,
    /// Whether a local fleet supervises the agent. If so, the agent stops when stdin closes.
    pub has_parent: bool,
}

/// Runs a controller, the API and optionally a worker until they are stopped.
pub async fn run_controller(
    process: ProcessConfig,
    options: ControllerOptions,
    on_ready: impl FnOnce(&str),
) -> Result<(), ServerError> {
    Startup::run(async |startup| controller(startup, process, options, on_ready).await).await
}

async fn controller(
    startup: &Startup,
    process: ProcessConfig,
    options: ControllerOptions,
    on_ready: impl FnOnce(&str),
) -> Result<(), ServerError> {
    process.validate(&[Role::Controller]).await?;
    if options.worker_credentials.is_some() {
        process.validate(&[Role::Worker]).await?;
    }
    let ProcessConfig { config, layers, file } = process;
    database::require_url(config.database.url.clone())?;
    let controller = credentials::read(&options.credentials, Role::Controller)?;
    let worker_path = options.worker_credentials.as_deref();
    let mut worker = worker_path.map(|path| credentials::read(path, Role::Worker)).transpose()?;
    let api_listener = ApiListener::open(&layers, &config).await?;

    let shutdown = &startup.shutdown;
    handle_sighup(shutdown, file, layers, "reloading the certificate");
    startup.stand_in_for_api(&api_listener)?;

    let db = startup.open_database(&config).await?;
    let fleet = startup.retry(|| verify_membership(&db, &options.credentials, &controller)).await?;
    if let (Some(path), Some(credentials)) = (worker_path, &worker) {
        credentials::check_fleet(path, credentials, &fleet)?;
        let id = &credentials.component.id;
        if startup.retry(|| trued_db::access::components::is_revoked(&db, id).err_into()).await? {
            tracing::error!(
                "the worker in --worker-credentials was revoked; running the controller without it"
            );
            worker = None;
        } else {
            startup.retry(|| credentials::check_current(&db, credentials)).await?;
        }
    }
    let timing = ShutdownTiming {
        drain: config.http.shutdown_delay,
        timeout: if worker.is_some() { worker_timeout(&config) } else { SHUTDOWN_TIMEOUT },
    };
    startup.retry(|| recovery_key::record_first(&db, &config)).await?;
    let context = load_context(startup, &config, &db, &fleet).await?;
    startup.retry(|| context.publish_settings()).await?;
    startup.retry(|| trued_db::reconcile::scans::distrust_file(&db, None).err_into()).await?;
    startup.retry(|| context.check_builtins()).await?;
    let worker = match &worker {
        Some(worker) => Some(startup.retry(|| context.publish_programs(worker)).await?),
        None => None,
    };

    startup.finish().await;
    let url = api_listener.url.clone();
    let admin = context.admin(shutdown, &controller)?;
    context.start_controller(shutdown, &controller, api_listener, admin)?;
    if let Some(worker) = worker {
        context.start_worker(shutdown, &worker)?;
    }
    on_ready(&url);
    notify::ready(shutdown);
    run_until_stopped(shutdown, timing).await
}

/// Loads goals and repairs, waiting for the database if necessary.
pub(crate) async fn load_context(
    startup: &Startup,
    config: &Config,
    db: &Database,
    fleet: &FleetIdentity,
) -> anyhow::Result<ProcessContext> {
    let load = || ProcessContext::new(config.clone(), db.clone(), fleet.clone());
    startup.retry(load).await
}

pub async fn run_worker(
    process: ProcessConfig,
    credentials_path: &Path,
    on_ready: impl FnOnce(&str),
) -> Result<(), ServerError> {
    Startup::run(async |startup| worker(startup, process, credentials_path, on_ready).await).await
}

async fn worker(
    startup: &Startup,
    process: ProcessConfig,
    credentials_path: &Path,
    on_ready: impl FnOnce(&str),
) -> Result<(), ServerError> {
    process.validate(&[Role::Worker]).await?;
    let ProcessConfig { config, layers, file } = process;
    database::require_url(config.database.url.clone())?;
    let credentials = credentials::read(credentials_path, Role::Worker)?;
    let metrics_listener =
        bind_if_set(&layers, "telemetry.metrics_listen", config.telemetry.metrics_listen).await?;

    let shutdown = &startup.shutdown;
    handle_sighup(shutdown, file, layers, "a worker has no files to reload");
    startup.stand_in_for_probes(metrics_listener.as_ref())?;

    let db = startup.open_database(&config).await?;
    let fleet = startup.retry(|| verify_membership(&db, credentials_path, &credentials)).await?;
    let timing = ShutdownTiming { drain: Duration::ZERO, timeout: worker_timeout(&config) };
    let context = load_context(startup, &config, &db, &fleet).await?;
    let published = startup.retry(|| context.publish_programs(&credentials)).await?;

    startup.finish().await;
    context.start_worker(shutdown, &published)?;
    if let Some(listener) = metrics_listener {
        context.serve_metrics(shutdown, listener);
    }
    on_ready(&format!("worker {}", credentials.component.name));
    notify::ready(shutdown);
    run_until_stopped(shutdown, timing).await
}

pub async fn run_router(
    process: ProcessConfig,
    credentials_path: &Path,
    on_ready: impl FnOnce(&str),
) -> Result<(), ServerError> {
    Startup::run(async |startup| router(startup, process, credentials_path, on_ready).await).await
}

async fn router(
    startup: &Startup,
    process: ProcessConfig,
    credentials_path: &Path,
    on_ready: impl FnOnce(&str),
) -> Result<(), ServerError> {
    process.validate(&[Role::Router]).await?;
    let ProcessConfig { config, layers, file } = process;
    database::require_url(config.database.url.clone())?;
    let credentials = credentials::read(credentials_path, Role::Router)?;
    let listen_source = layers.describe_source("router.listen", Some("--listen"));
    let listener = trued_api::bind_anywhere(config.router.listen, &listen_source).await?;
    let ssh = bind_if_set(&layers, "ssh.listen", config.ssh.listen).await?;
    let metrics_listener =
        bind_if_set(&layers, "telemetry.metrics_listen", config.telemetry.metrics_listen).await?;
    let authorizer = router::authorizer(&config)?;

    let shutdown = &startup.shutdown;
    handle_sighup(shutdown, file, layers, "reloading tokens and the certificate");
    startup.stand_in_for_git(Some(&listener), router::certificate(&config)?)?;
    startup.stand_in_for_probes(metrics_listener.as_ref())?;
    startup.refuse_connections(ssh.as_ref())?;

    let db = startup.open_database(&config).await?;
    let fleet = startup.retry(|| verify_membership(&db, credentials_path, &credentials)).await?;
    let ssh = ssh::with_host_keys(startup, ssh, &config, &db).await?;
    if let Some(ssh) = &ssh {
        ssh::log_host_keys(ssh)?;
    }
    let timing = ShutdownTiming {
        drain: config.http.shutdown_delay,
        timeout: SHUTDOWN_TIMEOUT.max(config.router.shutdown_grace),
    };
    let address = config.router.base_url(listener.local_addr()?);

    let clock = database_clock(&db).await;
    let lfs_store = stores::lfs_store(&config)?;
    lfs_choice::monitor_external(&db, lfs_store.as_ref(), shutdown);
    let load_lfs =
        || router::lfs_context(&config, lfs_store.as_ref(), &db, &fleet.fleet_id, &clock);
    let lfs = startup.retry(load_lfs).await?;
    let placement = startup.retry(|| RuledPlacement::load(&config, &db)).await?;

    let rng = Arc::new(Rng::new(random::seed()?));
    let redis = redis_transport(&config, &fleet.fleet_id, &rng)?;
    let send_buffer = redis.as_ref().map(|redis| redis.send_buffer().clone());
    start_redis_sender(redis.as_ref(), shutdown);
    let certificate = router::certificate(&config)?;
    let dependencies = Dependencies {
        lfs_store,
        backup_store: None,
        redis: send_buffer.clone(),
        recovery_keys: None,
        certificate: certificate.clone(),
    };
    let component = credentials.component.clone();
    Heartbeat { db: db.clone(), component, clock: clock.clone(), dependencies }.start(shutdown);

    let agents = AgentClient::new(&credentials)?.with_clock(&clock);
    wait_until_trusted(&db, &agents, shutdown).await;

    startup.finish().await;
    let inputs = RouterInputs {
        config: &config,
        db: &db,
        fleet: &fleet,
        credentials: &credentials,
        trigger: ReconcileTrigger::remote_only(send_buffer.clone()),
        send_buffer,
        registry: process_metrics::registry(),
        clock: &clock,
        lfs,
        certificate,
        placement: Arc::new(placement),
    };
    let listeners = RouterListeners { http: listener, ssh, metrics: metrics_listener };
    inputs.start(shutdown, listeners, authorizer)?;
    on_ready(&format!("router {} at {address}", credentials.component.name));
    notify::ready(shutdown);
    run_until_stopped(shutdown, timing).await
}

/// The executable must support [`crate::run_pack_checker_if_requested`].
pub async fn run_agent(
    process: ProcessConfig,
    options: AgentProcessOptions,
    on_ready: impl FnOnce(&str),
) -> Result<(), ServerError> {
    process.validate(&[Role::Agent]).await?;
    let ProcessConfig { config, layers, file } = process;
    let AgentProcessOptions { credentials, root, listen, has_parent } = options;
    let credentials = credentials::read(&credentials, Role::Agent)?;
    let options = AgentOptions {
        settings: config.agent.clone(),
        fetch_cache: config.fetch_cache,
        admission: config.admission,
        operation_log: config.operation_log,
        pack_checker: PackCheckerMode::Processes,
        ..AgentOptions::new(credentials, root, Listen::At(listen))
    };

    let shutdown = Shutdown::new();
    // The agents of a local fleet share their settings, so they cannot all bind this address.
    let metrics_address = config.telemetry.metrics_listen.filter(|_| !has_parent);
    if let Some(socket) = bind_if_set(&layers, "telemetry.metrics_listen", metrics_address).await? {
        let probe = probes::AgentProbe(options.handle.clone());
        shutdown.spawn_once(trued_api::probes::serve(socket, probe, shutdown.clone()));
    }
    handle_sighup(&shutdown, file, layers, "an agent has no files to reload");

    shutdown.spawn_once(notify_when_caught_up(options.handle.clone(), shutdown.clone()));
    let stop = shutdown.token();
    let stopping = finish_requests_on_signal(options.handle.clone(), shutdown.clone());
    shutdown.spawn_once(async move {
        tokio::select! {
            () = stopping => {}
            () = wait_for_stdin_eof(), if has_parent => {}
            () = stop.cancelled() => {}
        }
        stop.cancel();
    });

    trued_agent::run(options, shutdown.token(), |address| {
        on_ready(&format!("https://{address}"));
    })
    .await
    .map_err(if has_parent { agent_failure } else { agent_failure_with_hint })?;
    notify::stopping(SHUTDOWN_TIMEOUT);
    shutdown.finish(SHUTDOWN_TIMEOUT).await;
    Ok(())
}

/// Keeps a systemd unit `activating` until the agent has caught up, so that restarting one unit
/// after another is safe.
async fn notify_when_caught_up(agent: AgentHandle, shutdown: Shutdown) {
    let mut ticker = Ticker::immediate(&shutdown.draining());
    while ticker.tick(Duration::from_millis(500)).await {
        let Some(reason) = agent.waiting_for() else {
            notify::ready(&shutdown);
            return;
        };
        // An agent that hangs before it serves must still reach the start timeout.
        if agent.get().is_some() {
            notify::starting(&reason);
        }
    }
}

/// Waits for a signal, and then for the agent's running requests or a second signal.
async fn finish_requests_on_signal(agent: AgentHandle, shutdown: Shutdown) {
    wait_for_signal().await;
    shutdown.start_draining();
    notify::stopping(Duration::from_mins(1));
    tokio::select! {
        () = agent.finish_requests() => {}
        () = wait_for_signal() => {}
    }
}

/// Reports everything but an I/O error as a mistake in the agent's options.
fn agent_failure(error: AgentError) -> anyhow::Error {
    match error {
        AgentError::Io { .. } => error.into(),
        _ => ServerError::invalid(format_chain(&error.into())).into(),
    }
}

/// Like [`agent_failure`], for an agent whose address the operator chose, and not `trued up`.
pub(crate) fn agent_failure_with_hint(error: AgentError) -> anyhow::Error {
    match error {
        AgentError::PortInUse { .. } | AgentError::Listen { .. } => {
            let failure = ServerError::invalid(format_chain(&error.into()));
            failure.hint("choose another address with --listen").into()
        }
        _ => agent_failure(error),
    }
}

/// Waits until stdin closes, which means that the parent has exited.
async fn wait_for_stdin_eof() {
    let mut stdin = tokio::io::stdin();
    let mut buffer = [0; 64];
    while stdin.read(&mut buffer).await.is_ok_and(|count| count > 0) {}
}
