//! Runs a whole fleet on one machine.
//!
//! The controller, worker and API run in this process. Each fileserver's agent is a separate
//! process, so that users can kill it. Starting again resumes the existing fleet.

mod agents;
mod child;
mod directory;
mod fleet;
mod startup_progress;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::TryFutureExt as _;
use tokio::net::TcpListener;
use tokio::time::Instant;
use trued_config::{Config, ConfigLayers};
use trued_db::{Database, fileservers};
use trued_goals::library::write_builtin;
use trued_model::Timestamp;
use trued_model::fleet::Health;
use trued_model::grant::Role;
use trued_router::authorize::Access;
use trued_router::ssh::SshListener;
use trued_runtime::telemetry::EVENT;
use trued_runtime::telemetry::metrics::Metrics;

use crate::files::{self, DefinitionDirectories};
use crate::process::{ApiListener, SHUTDOWN_TIMEOUT, handle_sighup, load_context};
use crate::startup::Startup;
use crate::wiring::{ControllerInputs, RouterProtocols};
use crate::{ProcessConfig, ServerError, database, notify, route, ssh};
use child::AgentSupervisor;
use directory::DataDirectory;
use fleet::LocalFleet;
use startup_progress::{
    POLL_INTERVAL, StartupProgress, describe_pending, offline_fileservers, probe_write, retry_for,
    wait_until_serving,
};

pub use agents::LocalAgents;
pub use directory::UpFile;

/// How long startup waits for all agents to be online.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the controller's start waits for agents that were online in the previous run.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);

/// Default shutdown grace period for attempts. Unfinished attempts resume at the next start.
const DEFAULT_SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// Options of a local fleet.
#[derive(Debug)]
pub struct LocalFleetOptions {
    /// Data directory.
    pub data: PathBuf,
    /// Number of fileservers.
    pub fileservers: u16,
    /// Whether an agent that exits is restarted.
    pub respawn: bool,
    /// Command-line flags that give the agents the log level and format of this process.
    pub log_flags: Vec<String>,
}

/// Addresses and locations of a running local fleet.
#[derive(Debug)]
pub struct LocalFleetSummary<'a> {
    /// URL of the API.
    pub url: &'a str,
    /// Base URL of the router.
    pub clone_url: &'a str,
    /// Base URL of the SSH server, unless it is disabled.
    pub ssh_url: Option<&'a str>,
    /// Fingerprints of the SSH host keys.
    pub host_keys: Vec<String>,
    /// Data directory.
    pub data: &'a Path,
    /// Goals directory.
    pub goals: &'a Path,
    /// One status line per agent.
    pub agents: Vec<String>,
    /// Whether all fileservers came online in time.
    pub all_online: bool,
}

/// Runs the fleet until Ctrl-C or SIGTERM. Passes progress messages about startup and shutdown to
/// `report`, and calls `on_ready` once the fleet serves.
///
/// # Errors
/// Fails if the fleet cannot start.
pub async fn run(
    process: ProcessConfig,
    options: LocalFleetOptions,
    report: fn(&str),
    on_ready: impl FnOnce(LocalFleetSummary<'_>),
) -> Result<(), ServerError> {
    Startup::run(async |startup| run_fleet(startup, process, options, report, on_ready).await).await
}

async fn run_fleet(
    startup: &Startup,
    process: ProcessConfig,
    options: LocalFleetOptions,
    report: fn(&str),
    on_ready: impl FnOnce(LocalFleetSummary<'_>),
) -> Result<(), ServerError> {
    process.validate(Role::ALL).await?;
    let ProcessConfig { mut config, layers, file } = process;
    if layers.is_default("worker.shutdown_grace") {
        config.worker.shutdown_grace = DEFAULT_SHUTDOWN_GRACE;
    }
    let shutdown_timeout =
        SHUTDOWN_TIMEOUT.max(config.worker.shutdown_grace + Duration::from_secs(4));
    // Run the steps that can fail validation before those that change anything.
    let api_listener = ApiListener::open(&layers, &config).await?;
    let url = api_listener.url.clone();
    let router_listener = RouterListener::bind_if_configured(&layers, &config).await?;
    let ssh = ssh::bind(&layers, &config).await?;
    let mut progress = StartupProgress::begin(report);
    let data = DataDirectory::acquire(&options.data)?;
    let shutdown = &startup.shutdown;
    let message = "reloading goals, repairs, tokens and certificates";
    handle_sighup(shutdown, file, layers.clone(), message);
    startup.stand_in_for_api(&api_listener)?;
    startup.stand_in_for_git(router_listener.bound.as_ref(), route::certificate(&config)?)?;
    startup.refuse_connections(ssh.as_ref())?;
    let opened = open_database(startup, &config, &data);
    let (db, identity) = progress.during("the database to open", opened).await?;
    let directories = prepare_directories(&config, &data)?;
    config.lfs.url.get_or_insert_with(|| data.object_store());
    let port = router_listener.port()?;
    let prepared =
        startup.retry(|| fleet::prepare(&db, &identity, &data, options.fileservers, port));
    let members = progress.during("the database to register the components", prepared).await?;
    let capacity = match config.agent.capacity {
        Some(configured) => configured,
        None => share_of_disk(data.path(), members.agents.len())?,
    };
    let router_listener = router_listener.open(members.router_port).await?;
    let clone_url = config.router.base_url(router_listener.local_addr()?);
    if config.router.url.is_empty() {
        config.router.url.clone_from(&clone_url);
    }
    let ssh = open_ssh(startup, ssh, members.ssh_port, &layers, &config, &db);
    let ssh = progress.during("the database to provide the SSH host key", ssh).await?;
    let ssh_address = ssh.as_ref().map(|ssh| ssh.listener.local_addr()).transpose()?;
    let ssh_url = ssh_address.map(|address| format!("ssh://git@{address}"));
    let host_keys = ssh.iter().flat_map(|ssh| ssh.host_keys.fingerprints()).collect();
    if config.ssh.url.is_empty() {
        config.ssh.url = ssh_url.clone().unwrap_or_default();
    }
    let anonymous = anonymous_access(&layers, &config, router_listener.local_addr()?, ssh_address);
    // The router decides from the configuration whether to check the Host header.
    config.router.anonymous_writes = anonymous == Some(Access::Write);
    let goals = std::path::absolute(directories.goals.as_deref().unwrap_or(data.path()))?;
    let runtime = load_context(startup, &config, &db, &identity, &directories);
    let runtime = progress.during("goals to be validated on the database", runtime).await?;
    let unknown_variables = layers.unknown_variables().map(|(name, _)| name.to_owned()).collect();
    let children =
        AgentSupervisor::new(members.agents.clone(), &options, capacity, unknown_variables)?
            .with_config(&layers);
    let prepared =
        startup.retry(|| runtime.publish_settings().and_then(|()| runtime.lfs_settings()));
    let lfs = progress.during("the database to provide the LFS key", prepared).await?;
    let now = startup.retry(|| db.now().err_into());
    let started_at = progress.during("the database to respond", now).await?;
    children.start(shutdown)?;
    let resumed = startup.retry(|| wait_for_resumed_agents(&db, &members));
    progress.during("the agents to start", resumed).await?;
    startup.finish().await;
    let (metrics, router_metrics) = Metrics::with_router();
    let inputs = ControllerInputs { credentials: &members.controller, api_listener, metrics };
    runtime.start_controller(shutdown, inputs).await?;
    runtime.start_worker(shutdown, &members.worker)?;
    let protocols = RouterProtocols { http: router_listener, ssh, lfs };
    runtime.start_router(shutdown, &members.router, protocols, anonymous, router_metrics)?;
    let pid = std::process::id();
    data.write_up_file(&UpFile { url: url.clone(), pid, ssh_url: ssh_url.clone() })?;
    let stop = shutdown.draining();
    tokio::select! {
        ready = wait_until_online(startup, &db, &members, started_at, &mut progress) => {
            on_ready(LocalFleetSummary {
                url: &url,
                clone_url: &clone_url,
                ssh_url: ssh_url.as_deref(),
                host_keys,
                data: data.path(),
                goals: &goals,
                all_online: ready?,
                agents: children.status_lines(),
            });
            notify::ready(shutdown);
            stop.cancelled().await;
        }
        () = stop.cancelled() => {}
    }
    report("stopping");
    let in_time = shutdown.finish(shutdown_timeout).await;
    data.remove_up_file();
    let _ = tokio::time::timeout(Duration::from_millis(500), db.close()).await;
    if !in_time {
        report("unfinished work will resume at the next start");
    }
    Ok(())
}

/// Resolves the goal and repair directories, which default to editable copies in the data
/// directory. Each start restores missing built-in files and upgrades unedited ones, so a goal is
/// disabled with `mode: observe` and not by deleting its file.
fn prepare_directories(
    config: &Config,
    data: &DataDirectory,
) -> anyhow::Result<DefinitionDirectories> {
    let mut found = files::locate(config);
    let mut modified = Vec::new();
    if found.goals.is_none() {
        let goals = data.path().join("goals");
        write_builtin(&goals).with_context(|| format!("writing goals to {}", goals.display()))?;
        found.goals = Some(goals);
        modified.extend(directory::upgrade(data.path(), directory::builtin_goal_files())?);
    }
    if found.repairs.is_none() {
        let repairs = data.path().join("repairs");
        trued_planner::library::write_shipped(&repairs)
            .with_context(|| format!("writing repairs to {}", repairs.display()))?;
        found.repairs = Some(repairs);
        modified.extend(directory::upgrade(data.path(), directory::builtin_repair_files())?);
    }
    if !modified.is_empty() {
        tracing::warn!(
            target: EVENT,
            "these files differ from the built-in versions and were not updated: {}; delete a \
             file and restart to restore it",
            modified.join(", ")
        );
    }
    Ok(found)
}

/// Divides the disk's capacity between the agents. If each reported the whole disk, the fleet would
/// overcount both capacity and usage.
fn share_of_disk(data: &Path, agents: usize) -> anyhow::Result<i64> {
    let stat = rustix::fs::statvfs(data)
        .with_context(|| format!("reading file system statistics for {}", data.display()))?;
    let total = stat.f_blocks.saturating_mul(stat.f_frsize);
    Ok(i64::try_from(total / u64::try_from(agents.max(1))?).unwrap_or(i64::MAX))
}

/// Opens and migrates the database, and creates the fleet identity and goals role if missing.
async fn open_database(
    startup: &Startup,
    config: &Config,
    data: &DataDirectory,
) -> anyhow::Result<(Database, trued_db::fleet::FleetIdentity)> {
    let url = match config.database_url.as_str() {
        "" => format!("sqlite:{}", data.path().join("trued.db").display()),
        url => url.to_owned(),
    };
    let db = startup.connect(config, || database::open(&url)).await?;
    let identity = startup.retry(|| migrate(&db, config, data)).await?;
    Ok((db, identity))
}

async fn migrate(
    db: &Database,
    config: &Config,
    data: &DataDirectory,
) -> anyhow::Result<trued_db::fleet::FleetIdentity> {
    db.migrate().await?;
    // A new identity would not match the existing keys and disks.
    if data.credentials_path(fleet::FIRST_AGENT).exists()
        && trued_db::fleet::find(db).await?.is_none()
    {
        let path = data.path().display();
        return Err(ServerError::invalid(format!("{path} has a fleet, but its database is empty"))
            .hint(format!(
                "check the database URL, or rebuild the database from the disks with `trued \
                 inventory import --data {path}`"
            ))
            .into());
    }
    let identity = database::ensure_fleet(db).await?;
    // If permission is denied, `status` shows a note.
    database::ensure_goals_role(db, config).await?;
    Ok(identity)
}

/// Waits for the agents that the database records as online. A controller that started first would
/// find them all unreachable at once, and report a partition.
async fn wait_for_resumed_agents(db: &Database, members: &LocalFleet) -> anyhow::Result<()> {
    let all = retry_for(READY_TIMEOUT, || fileservers::all(db)).await?;
    let was_online =
        |name: &str| all.iter().any(|row| row.name == name && row.health == Health::Online);
    let resumed = members.agents.iter().filter(|agent| was_online(&agent.name));
    let ports: Vec<_> = resumed.map(|agent| agent.port).collect();
    wait_until_serving(&ports, RESUME_TIMEOUT).await;
    Ok(())
}

/// Waits until all agents are online, and returns `false` on timeout. Waits indefinitely while the
/// database rejects writes, for example on a full disk.
async fn wait_until_online(
    startup: &Startup,
    db: &Database,
    members: &LocalFleet,
    started_at: Timestamp,
    progress: &mut StartupProgress,
) -> anyhow::Result<bool> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        // A transient error must not stop the components that are already running.
        let read = startup.retry(|| retry_for(READY_TIMEOUT, || fileservers::all(db)).err_into());
        let all = progress.during("the database to respond", read).await?;
        let offline = offline_fileservers(&all, &members.agents, started_at);
        if offline.is_empty() {
            return Ok(true);
        }
        let (late, due) = (Instant::now() > deadline, progress.is_due());
        if late || due {
            let write_error = probe_write(db, &members.controller.component.id).await;
            if late && write_error.is_none() {
                return Ok(false);
            }
            if due {
                progress.report(&describe_pending(&offline, write_error.as_deref()));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The router's listener. An explicit address is bound immediately, so that errors surface early.
/// Otherwise the fleet's saved port is bound once it is known.
struct RouterListener {
    bound: Option<TcpListener>,
    listen_source: String,
}

impl RouterListener {
    async fn bind_if_configured(layers: &ConfigLayers, config: &Config) -> anyhow::Result<Self> {
        let listen_source = layers.describe_source("router.listen", Some("--router-listen"));
        let bound = if layers.is_default("router.listen") {
            None
        } else {
            Some(trued_api::bind_anywhere(config.router.listen, &listen_source).await?)
        };
        Ok(Self { bound, listen_source })
    }

    fn port(&self) -> std::io::Result<Option<u16>> {
        Ok(self.bound.as_ref().map(TcpListener::local_addr).transpose()?.map(|at| at.port()))
    }

    async fn open(self, saved_port: u16) -> anyhow::Result<TcpListener> {
        match self.bound {
            Some(bound) => Ok(bound),
            None => Ok(trued_api::bind_anywhere(
                SocketAddr::from(([127, 0, 0, 1], saved_port)),
                &self.listen_source,
            )
            .await?),
        }
    }
}

/// Prepares the SSH server. It listens on the fleet's saved port unless `ssh.listen` is set.
async fn open_ssh(
    startup: &Startup,
    mut bound: Option<TcpListener>,
    saved_port: u16,
    layers: &ConfigLayers,
    config: &Config,
    db: &Database,
) -> anyhow::Result<Option<SshListener>> {
    if layers.is_default("ssh.listen") {
        let address = SocketAddr::from(([127, 0, 0, 1], saved_port));
        let source = layers.describe_source("ssh.listen", None);
        bound = Some(trued_api::bind_anywhere(address, &source).await?);
    }
    ssh::with_host_keys(startup, bound, config, db).await
}

/// Returns the access for anonymous clients. A router that listens only on loopback allows writes
/// unless anonymous access is configured explicitly.
fn anonymous_access(
    layers: &ConfigLayers,
    config: &Config,
    address: SocketAddr,
    ssh_address: Option<SocketAddr>,
) -> Option<Access> {
    let unset = |key: &str| layers.is_default(key);
    if address.ip().is_loopback()
        && ssh_address.is_none_or(|address| address.ip().is_loopback())
        && unset("router.anonymous_reads")
        && unset("router.anonymous_writes")
    {
        return Some(Access::Write);
    }
    route::anonymous_access(&config.router)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_ssh_address_disables_default_anonymous_access() {
        let layers = ConfigLayers::default();
        let config = Config::from_layers(&layers).unwrap();
        let (local, public) = ("127.0.0.1:1".parse().unwrap(), "0.0.0.0:2".parse().unwrap());
        assert_eq!(anonymous_access(&layers, &config, local, Some(local)), Some(Access::Write));
        assert_eq!(anonymous_access(&layers, &config, local, Some(public)), None);
    }
}
