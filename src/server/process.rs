//! Runs a controller, worker, router or agent as a process, and handles its signals.
//!
//! Each `run_*` function calls `on_ready` with the address or name of the component once it serves.
//!
//! On SIGHUP (`systemctl reload`), the process reloads its watched files and logs which changed
//! settings need a restart.
//!
//! A process attached to a terminal keeps the default action and exits, because its output would
//! fail once the terminal is gone. Use `nohup` to detach it.

use std::io::{IsTerminal as _, stderr, stdin, stdout};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use trued_agent::{
    AdmissionSettings, AgentError, AgentOptions, InventoryScanSettings, Listen, PushSettings,
};
use trued_api::listen;
use trued_config::{Config, ConfigLayers};
use trued_db::Database;
use trued_db::fleet::FleetIdentity;
use trued_model::grant::{Credentials, Role};
use trued_model::rng::Rng;
use trued_queue::ReconcileTrigger;
use trued_rpc::AgentClient;
use trued_runtime::shutdown::{Shutdown, failpoint, request_reload};
use trued_runtime::telemetry::EVENT;
use trued_runtime::telemetry::metrics::Metrics;
use trued_runtime::tls::ServerCertificate;

use crate::dependencies::{Dependencies, monitor_store};
use crate::error::{ErrorKind, ServerError, format_chain};
use crate::startup::Startup;
use crate::wiring::{self, ControllerInputs, ProcessContext};
use crate::{
    ProcessConfig, credentials, database, files, notify, probes, route, settings, ssh, stores,
};

/// Options of a controller process.
#[derive(Debug)]
pub struct ControllerOptions {
    /// The controller's credentials file.
    pub credentials: PathBuf,
    /// Credentials file of a worker to run in the same process.
    pub worker_credentials: Option<PathBuf>,
}

/// Options of an agent process.
#[derive(Debug)]
pub struct AgentProcessOptions {
    /// The agent's credentials file.
    pub credentials: PathBuf,
    /// Storage root.
    pub root: PathBuf,
    /// Address to listen on.
    pub listen: SocketAddr,
    /// Whether a local fleet supervises the agent. If so, the agent stops when stdin closes.
    pub has_parent: bool,
}

/// Shutdown timeout for everything except running attempts.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(9);

/// Timing of a graceful shutdown.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShutdownTiming {
    /// How long the process keeps serving while it reports not ready.
    pub drain: Duration,
    /// Time allowed for all tasks to finish after the drain.
    pub timeout: Duration,
}

impl ShutdownTiming {
    fn from_config(config: &Config, api: bool, worker: bool) -> Self {
        let drain = if api { config.http.shutdown_delay } else { Duration::ZERO };
        let timeout = if worker {
            SHUTDOWN_TIMEOUT.max(config.worker.shutdown_grace + HAND_BACK_TIMEOUT)
        } else {
            SHUTDOWN_TIMEOUT
        };
        Self { drain, timeout }
    }
}

/// Time to hand attempts back after the grace period. An attempt that runs a subprocess is handed
/// back only after the subprocess exits.
const HAND_BACK_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a controller, the API and optionally a worker until they are stopped.
///
/// # Errors
/// Fails if the controller cannot start.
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
    database::require_url(config.database_url.clone())?;
    let controller = credentials::read(&options.credentials, Role::Controller)?;
    let worker_path = options.worker_credentials.as_deref();
    let mut worker = worker_path.map(|path| credentials::read(path, Role::Worker)).transpose()?;
    let api_listener = ApiListener::open(&layers, &config).await?;
    let shutdown = &startup.shutdown;
    handle_sighup(shutdown, file, layers, "reloading goals, repairs and the certificate");
    startup.stand_in_for_api(&api_listener)?;
    let db = startup.open_database(&config).await?;
    let fleet = startup.retry(|| verify_membership(&db, &options.credentials, &controller)).await?;
    if let (Some(path), Some(credentials)) = (worker_path, &worker) {
        credentials::check_fleet(path, credentials, &fleet)?;
        let id = &credentials.component.id;
        if startup.retry(|| trued_db::components::is_revoked(&db, id).err_into()).await? {
            tracing::error!(
                "the worker in --worker-credentials was revoked; running the controller without it"
            );
            worker = None;
        } else {
            startup.retry(|| credentials::check_current(&db, credentials)).await?;
        }
    }
    let timing = ShutdownTiming::from_config(&config, true, worker.is_some());
    let runtime = load_context(startup, &config, &db, &fleet, &files::locate(&config)).await?;
    startup.retry(|| runtime.publish_settings()).await?;
    startup.finish().await;
    let url = api_listener.url.clone();
    let metrics = Metrics::default();
    runtime
        .start_controller(
            shutdown,
            ControllerInputs { credentials: &controller, api_listener, metrics },
        )
        .await?;
    if let Some(worker) = worker {
        runtime.start_worker(shutdown, &worker)?;
    }
    on_ready(&url);
    notify::ready(shutdown);
    run_until_stopped(shutdown, timing).await
}

/// Returns the database's fleet, if it trusts the credentials that were read from `path`.
async fn verify_membership(
    db: &Database,
    path: &Path,
    credentials: &Credentials,
) -> anyhow::Result<FleetIdentity> {
    let fleet = database::existing_fleet(db).await?;
    credentials::check_fleet(path, credentials, &fleet)?;
    credentials::check_current(db, credentials).await?;
    Ok(fleet)
}

/// Loads goals and repairs, waiting for the database if necessary.
pub(crate) async fn load_context(
    startup: &Startup,
    config: &Config,
    db: &Database,
    fleet: &FleetIdentity,
    directories: &files::DefinitionDirectories,
) -> anyhow::Result<ProcessContext> {
    let load =
        || ProcessContext::new(config.clone(), db.clone(), fleet.clone(), directories.clone());
    startup.retry(load).await
}

/// Runs a worker until it is stopped.
///
/// # Errors
/// Fails if the worker cannot start.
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
    database::require_url(config.database_url.clone())?;
    let credentials = credentials::read(credentials_path, Role::Worker)?;
    let metrics_listener =
        probes::bind(&layers, "worker.metrics_listen", config.worker.metrics_listen).await?;
    let shutdown = &startup.shutdown;
    handle_sighup(shutdown, file, layers, "reloading goals and repairs");
    startup.stand_in_for_probes(metrics_listener.as_ref())?;
    let db = startup.open_database(&config).await?;
    let fleet = startup.retry(|| verify_membership(&db, credentials_path, &credentials)).await?;
    let timing = ShutdownTiming::from_config(&config, false, true);
    let runtime = load_context(startup, &config, &db, &fleet, &files::locate(&config)).await?;
    startup.finish().await;
    runtime.start_worker(shutdown, &credentials)?;
    if let Some(listener) = metrics_listener {
        runtime.serve_metrics(shutdown, listener);
    }
    on_ready(&format!("worker {}", credentials.component.name));
    notify::ready(shutdown);
    run_until_stopped(shutdown, timing).await
}

/// Runs a router until it is stopped.
///
/// # Errors
/// Fails if the router cannot start.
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
    database::require_url(config.database_url.clone())?;
    let credentials = credentials::read(credentials_path, Role::Router)?;
    let listen_source = layers.describe_source("router.listen", Some("--listen"));
    let listener = trued_api::bind_anywhere(config.router.listen, &listen_source).await?;
    let ssh = ssh::bind(&layers, &config).await?;
    let (metrics, router_metrics) = Metrics::with_router();
    let metrics_listener =
        probes::bind(&layers, "router.metrics_listen", config.router.metrics_listen).await?;
    let authorizer = route::authorizer(&config, route::anonymous_access(&config.router))?;
    let shutdown = &startup.shutdown;
    handle_sighup(shutdown, file, layers, "reloading tokens and the certificate");
    startup.stand_in_for_git(Some(&listener), route::certificate(&config)?)?;
    startup.stand_in_for_probes(metrics_listener.as_ref())?;
    startup.refuse_connections(ssh.as_ref())?;
    let db = startup.open_database(&config).await?;
    let fleet = startup.retry(|| verify_membership(&db, credentials_path, &credentials)).await?;
    let ssh = ssh::with_host_keys(startup, ssh, &config, &db).await?;
    ssh.as_ref().map(ssh::log_host_keys).transpose()?;
    let timing = ShutdownTiming {
        drain: config.http.shutdown_delay,
        timeout: SHUTDOWN_TIMEOUT.max(config.router.shutdown_grace),
    };
    let address = config.router.base_url(listener.local_addr()?);
    let clock = wiring::database_clock(&db).await;
    let lfs_store = stores::lfs_store(&config)?;
    monitor_store(lfs_store.as_ref(), shutdown);
    let load_lfs =
        || route::lfs_settings(&config, lfs_store.as_ref(), &db, &fleet.fleet_id, &clock);
    let lfs = startup.retry(load_lfs).await?;
    let rng = Arc::new(Rng::new(credentials::random_seed()?));
    let redis = wiring::redis_transport(&config, &fleet.fleet_id, &rng)?;
    let outbox = redis.as_ref().map(|redis| redis.outbox().clone());
    if let Some(redis) = redis {
        shutdown.spawn("Redis", move |stop| redis.clone().send(stop));
    }
    let dependencies = Dependencies { lfs_store, backup_store: None, redis: outbox.clone() };
    wiring::start_heartbeat(&db, shutdown, &credentials.component, &clock, dependencies);
    let agents = AgentClient::new(&credentials)?.with_clock(&clock);
    route::wait_until_trusted(&db, &agents, shutdown).await;
    startup.finish().await;
    let routing = route::RouterInputs {
        config: &config,
        db,
        fleet: &fleet,
        credentials: &credentials,
        trigger: ReconcileTrigger::remote_only(outbox.clone()),
        outbox,
        router_metrics,
        clock: &clock,
        lfs,
    };
    let metrics_listener = metrics_listener.map(|listener| (listener, metrics));
    routing.start(shutdown, listener, ssh, metrics_listener, authorizer)?;
    on_ready(&format!("router {} at {address}", credentials.component.name));
    notify::ready(shutdown);
    run_until_stopped(shutdown, timing).await
}

/// Runs an agent until it is stopped.
///
/// # Errors
/// Fails if the agent cannot start.
pub async fn run_agent(
    process: ProcessConfig,
    options: AgentProcessOptions,
    on_ready: impl FnOnce(&str),
) -> Result<(), ServerError> {
    process.validate(&[Role::Agent]).await?;
    let ProcessConfig { config, layers, file } = process;
    let AgentProcessOptions { credentials, root, listen, has_parent } = options;
    let credentials = credentials::read(&credentials, Role::Agent)?;
    let options = agent_options(&config, AgentOptions::new(credentials, root, Listen::At(listen)));
    let shutdown = Shutdown::new();
    // The agents of a local fleet share their settings, so they cannot all bind this address.
    let metrics_address = config.agent.metrics_listen.filter(|_| !has_parent);
    if let Some(socket) = probes::bind(&layers, "agent.metrics_listen", metrics_address).await? {
        let probe = probes::AgentProbe(options.status.clone());
        shutdown.spawn_once(trued_api::probes::serve(socket, probe, shutdown.clone()));
    }
    handle_sighup(&shutdown, file, layers, "an agent has no files to reload");
    let stop = shutdown.token();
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
        on_ready(&format!("https://{address}"));
    })
    .await
    .map_err(|error| agent_failure(error, has_parent))?;
    notify::stopping(SHUTDOWN_TIMEOUT);
    shutdown.finish(SHUTDOWN_TIMEOUT).await;
    Ok(())
}

fn agent_options(config: &Config, options: AgentOptions) -> AgentOptions {
    let inventory_scan = InventoryScanSettings {
        min_period: config.agent.scan_interval,
        ..InventoryScanSettings::default()
    };
    let agent = &config.agent;
    let pushes = PushSettings {
        max_concurrent_uploads: agent.max_concurrent_uploads,
        max_sessions: agent.max_open_pushes,
        ready_timeout: agent.push_idle_timeout,
        ..PushSettings::default()
    };
    let admission = AdmissionSettings {
        mode: config.admission.mode,
        cpus: config.admission.cpus,
        bandwidth: config.admission.bandwidth,
        max_queued: config.admission.max_queued,
        max_wait: config.admission.max_wait,
    };
    AgentOptions {
        capacity: agent.capacity,
        bytes_per_second: agent.bytes_per_second,
        pack_verify_rate: agent.pack_verify_rate,
        max_git_memory: u64::try_from(agent.max_git_memory).unwrap_or(0),
        inventory_scan,
        max_reads: agent.max_concurrent_reads,
        fetch_cache_size: config.fetch_cache.max_size,
        admission,
        operation_log_size: config.operation_log.max_size,
        pushes,
        fsck: agent.fsck.clone(),
        ..options
    }
}

/// Converts an agent error to a process error. A `child` of `trued up` gets no `--listen` hint,
/// because its parent assigns the address.
pub(crate) fn agent_failure(error: AgentError, child: bool) -> anyhow::Error {
    let usage = !matches!(error, AgentError::Io { .. });
    let address = matches!(error, AgentError::PortInUse { .. } | AgentError::Listen { .. });
    let error = anyhow::Error::from(error);
    if !usage {
        return error;
    }
    let failure = ServerError::invalid(format_chain(&error));
    if address && !child { failure.hint("choose another address with --listen") } else { failure }
        .into()
}

/// Waits until [`Startup::run`] receives a signal, reports not ready for the drain period, then
/// waits for all tasks. A second signal skips the drain period.
///
/// # Errors
/// Fails if tasks are still running at the timeout.
pub(crate) async fn run_until_stopped(
    shutdown: &Shutdown,
    timing: ShutdownTiming,
) -> Result<(), ServerError> {
    let stop: CancellationToken = shutdown.token();
    let draining = shutdown.draining();
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = draining.cancelled() => {
            notify::stopping(timing.drain + timing.timeout);
            tokio::select! {
                () = tokio::time::sleep(timing.drain) => {}
                () = wait_for_signal() => {}
            }
        }
    }
    if shutdown.finish(timing.timeout).await {
        return Ok(());
    }
    Err(ServerError::new(ErrorKind::TimedOut, "shutdown timed out with tasks still running"))
}

/// Waits for Ctrl-C or SIGTERM.
pub(crate) async fn wait_for_signal() {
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

/// The API's bound socket and TLS settings.
#[derive(Debug)]
pub struct ApiListener {
    /// The bound socket.
    pub listener: TcpListener,
    /// TLS certificate, or `None` for plain HTTP.
    pub certificate: Option<Arc<ServerCertificate>>,
    /// The socket for `http.metrics_listen`, if that is set.
    pub metrics_listener: Option<TcpListener>,
    /// The socket for `join.listen`, if that is set.
    pub join_listener: Option<TcpListener>,
    /// URL at which local commands reach the API.
    pub url: String,
}

impl ApiListener {
    /// Binds the configured address.
    ///
    /// # Errors
    /// Fails if binding fails, or if the address is not loopback and there is no certificate.
    pub async fn open(layers: &ConfigLayers, config: &Config) -> anyhow::Result<Self> {
        let settings = &config.http;
        let files = (settings.certificate.as_ref(), settings.certificate_key.as_ref());
        let certificate = load_certificate("http", files)?;
        let listen_source = layers.describe_source("http.listen", Some("--listen"));
        let listener =
            listen::bind_api(settings.listen, &listen_source, certificate.is_some()).await?;
        let url = local_url(listener.local_addr()?, certificate.is_some());
        let metrics_listener =
            probes::bind(layers, "http.metrics_listen", settings.metrics_listen).await?;
        let join_listener = probes::bind(layers, "join.listen", config.join.listen).await?;
        Ok(Self { listener, certificate, metrics_listener, join_listener, url })
    }
}

/// Loads the TLS certificate from `SECTION.certificate` and `SECTION.certificate_key`. Returns
/// `None` if neither is set.
///
/// # Errors
/// Fails if only one is set, or if the files are unreadable or do not match.
pub(crate) fn load_certificate(
    section: &str,
    files: (Option<&PathBuf>, Option<&PathBuf>),
) -> anyhow::Result<Option<Arc<ServerCertificate>>> {
    let (certificate, key) = match files {
        (None, None) => return Ok(None),
        (Some(certificate), Some(key)) => (certificate, key),
        _ => {
            let message =
                format!("{section}.certificate and {section}.certificate_key must be set together");
            return Err(ServerError::invalid(message).into());
        }
    };
    let opened = ServerCertificate::open(certificate, key);
    Ok(Some(Arc::new(opened.map_err(|error| ServerError::invalid(error.to_string()))?)))
}

/// Returns the local URL of a listener. A wildcard address maps to loopback.
fn local_url(address: SocketAddr, uses_tls: bool) -> String {
    let local_ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        other => other,
    };
    let scheme = if uses_tls { "https" } else { "http" };
    format!("{scheme}://{}", SocketAddr::new(local_ip, address.port()))
}

/// Installs the SIGHUP handler. `layers` is the configuration in use, and `reload_message`
/// describes the reloaded files in the log.
pub(crate) fn handle_sighup(
    shutdown: &Shutdown,
    file: Option<PathBuf>,
    layers: ConfigLayers,
    reload_message: &'static str,
) {
    if stdin().is_terminal() || stdout().is_terminal() || stderr().is_terminal() {
        return;
    }
    // Registering a listener disables the default action from here on.
    if signal(SignalKind::hangup()).is_err() {
        tracing::warn!("cannot install the SIGHUP handler; SIGHUP will terminate the process");
        return;
    }
    let layers = Arc::new(layers);
    shutdown.spawn("SIGHUP", move |stop| {
        reload_on_sighup(file.clone(), Arc::clone(&layers), reload_message, stop)
    });
}

async fn reload_on_sighup(
    file: Option<PathBuf>,
    layers: Arc<ConfigLayers>,
    reload_message: &'static str,
    stop: CancellationToken,
) {
    let Ok(mut hangup) = signal(SignalKind::hangup()) else { return };
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            Some(()) = hangup.recv() => {}
        }
        failpoint("hangup.heard");
        request_reload();
        match settings::changed_keys(file.as_deref(), &layers) {
            Ok(changed) if changed.is_empty() => {
                tracing::info!(target: EVENT, "SIGHUP: {reload_message}; no settings have changed since startup");
            }
            Ok(changed) => {
                let changed = changed.join(", ");
                tracing::info!(target: EVENT, "SIGHUP: {reload_message}; these changes require a restart: {changed}");
            }
            Err(error) => {
                tracing::error!(target: EVENT, "SIGHUP: {reload_message}; the configuration is invalid and a restart would \
                     fail: {error}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_address_maps_to_loopback() {
        let url_for = |text: &str| local_url(text.parse().unwrap(), true);
        assert_eq!(url_for("0.0.0.0:7080"), "https://127.0.0.1:7080");
        assert_eq!(url_for("[::]:7080"), "https://[::1]:7080");
        assert_eq!(url_for("10.0.0.5:7080"), "https://10.0.0.5:7080");
        assert_eq!(local_url("127.0.0.1:7080".parse().unwrap(), false), "http://127.0.0.1:7080");
    }
}
