//! Runs a whole fleet on one machine.
//!
//! The controller, worker and API run in this process. Each fileserver's agent is a separate
//! process, so that users can kill it. Starting again resumes the existing fleet.

mod access;
mod agents;
mod child;
mod directory;
mod fleet;
mod former_objects;
mod readiness;
mod router_sockets;
mod startup_progress;
mod watcher;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::TryFutureExt as _;
use tokio::time::Instant;
use trued_config::Config;
use trued_db::Database;
use trued_db::policy::fleet_settings;
use trued_db::reconcile::scans;
use trued_db::topology::fileservers;
use trued_model::fleet::{Health, ObjectFormat};
use trued_model::grant::Role;
use trued_model::labels::Labels;
use trued_model::placement::{NewRepository, Placement};
use trued_model::{ByteSize, Timestamp};
use trued_replication::creation::{Creation, NoQuorum, PlacementError};
use trued_runtime::telemetry::{EVENT, with_causes};

use crate::listeners::ApiListener;
use crate::process::load_context;
use crate::shutdown::SHUTDOWN_TIMEOUT;
use crate::sighup::handle_sighup;
use crate::startup::Startup;
use crate::{ProcessConfig, ServerError, database, notify, recovery_key};
use child::AgentSupervisor;
use directory::DataDirectory;
use fleet::LocalFleet;
use readiness::{POLL_INTERVAL, offline_fileservers, probe_write, retry_for, wait_until_serving};
use router_sockets::{RouterAddresses, RouterSockets};
use startup_progress::{StartupProgress, describe_pending};
use watcher::DirectoryWatcher;

pub use access::AdminToken;
pub use agents::LocalAgents;
pub use directory::UpFile;
pub use trued_api::local_admin::LINK_TTL;

/// How long startup waits for all agents to be online.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the controller's start waits for agents that were online in the previous run.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);

/// Default shutdown grace period for attempts. Unfinished attempts resume at the next start.
const DEFAULT_SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// Time to hand attempts back after the grace period. With the default, the fleet stops within
/// [`SHUTDOWN_TIMEOUT`].
const HAND_BACK_TIMEOUT: Duration = Duration::from_secs(4);

/// How long shutdown waits for the database's connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct LocalFleetOptions {
    pub data: PathBuf,
    pub fileservers: u16,
    /// Number of zones to deal the racks without a zone into, or 0 to leave them as they are.
    pub zones: u16,
    /// Whether an agent that exits is restarted.
    pub respawn: bool,
    /// Whether to rotate the recovery key, or replace a lost one.
    pub new_recovery_key: bool,
    /// Command-line flags that give the agents the log level and format of this process.
    pub log_flags: Vec<String>,
}

impl LocalFleetOptions {
    fn size(&self) -> fleet::FleetSize {
        fleet::FleetSize { fileservers: self.fileservers, zones: self.zones }
    }
}

/// Addresses and locations of a running local fleet.
#[derive(Debug)]
pub struct LocalFleetSummary<'a> {
    /// URL of the API.
    pub url: &'a str,
    /// A link that logs in to the web UI once.
    pub login_url: &'a str,
    /// A file that gives Git credentials for the router.
    pub git_config: &'a Path,
    /// Base URL of the router.
    pub clone_url: &'a str,
    /// Base URL of the SSH server, unless it is disabled.
    pub ssh_url: Option<&'a str>,
    /// Fingerprints of the SSH host keys.
    pub host_keys: Vec<String>,
    pub data: &'a Path,
    pub goals: &'a Path,
    /// One status line per agent.
    pub agents: Vec<String>,
    pub readiness: Readiness,
}

/// What a local fleet can do at the end of its start.
#[derive(Debug)]
pub enum Readiness {
    Ready,
    /// Repositories can be created, but not all fileservers came online in time.
    Degraded,
    /// Creating a repository with the default replication factor would fail, for this reason.
    CannotCreate(String),
}

/// Runs the fleet until Ctrl-C or SIGTERM. Passes progress messages about startup and shutdown to
/// `report`, and calls `on_ready` once the fleet serves.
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
        SHUTDOWN_TIMEOUT.max(config.worker.shutdown_grace.saturating_add(HAND_BACK_TIMEOUT));

    // Run the steps that can fail validation before those that change anything.
    let api_listener = ApiListener::open(&layers, &config).await?;
    let url = api_listener.url.clone();
    let router_sockets = RouterSockets::bind_configured(&layers, &config).await?;

    let mut progress = StartupProgress::begin(report);
    let data = DataDirectory::acquire(&options.data)?;
    let shutdown = &startup.shutdown;
    let message = "reloading tokens and certificates";
    handle_sighup(shutdown, file, layers.clone(), message);
    startup.stand_in_for_api(&api_listener)?;
    router_sockets.stand_in(startup, &config)?;

    let open_db = open_database(startup, &config, &data);
    let (db, identity) = progress.during("the database to open", open_db).await?;
    if config.lfs.url.is_none() {
        let adopt = startup.retry(|| former_objects::adopt(&db, &identity.fleet_id, &data, report));
        config.lfs.url = progress.during("the database to name the LFS store", adopt).await?;
    }
    let port = router_sockets.http_port()?;
    let size = options.size();
    let register = startup.retry(|| fleet::prepare(&db, &identity, &data, size, port));
    let members = progress.during("the database to register the components", register).await?;
    let set_up_key = startup.retry(|| recovery_key::set_up(&db, &config, options.new_recovery_key));
    if let Some(notice) = progress.during("the database to name the key", set_up_key).await? {
        report(&notice);
    }
    let capacity = match config.agent.capacity.nonzero() {
        Some(configured) => configured,
        None => share_of_disk(data.path(), members.agents.len())?,
    };

    let open_sockets = router_sockets.open(startup, &members, &layers, &config, &db);
    let listeners =
        progress.during("the database to provide the SSH host key", open_sockets).await?;
    let RouterAddresses { clone_url, ssh_url, host_keys } =
        router_sockets::apply_local_defaults(&mut config, &listeners)?;
    let git = access::write_git_access(data.path(), &[&clone_url, &config.router.url])?;

    let load = load_context(startup, &config, &db, &identity);
    let mut context = progress.during("the database to provide the goals", load).await?;
    context.local_git_token = Some(git.token_hash);
    access::keep_admin_token(shutdown, data.path(), &context.local_admin)?;
    let publish = startup.retry(|| context.publish_programs(&members.worker));
    let worker = progress.during("the database to register the programs", publish).await?;
    let children = AgentSupervisor::new(members.agents.clone(), &options, capacity, &layers)?;
    let load_lfs =
        startup.retry(|| context.publish_settings().and_then(|()| context.lfs_context()));
    let lfs = progress.during("the database to provide the LFS key", load_lfs).await?;
    let mut admin = context.admin(shutdown, &members.controller)?;
    let watcher = Arc::new(DirectoryWatcher::open(data.path(), admin.clone())?);
    progress
        .during("goals to be validated on the database", startup.retry(|| watcher.check()))
        .await?;

    // Read before the agents start, so that earlier heartbeats do not count as theirs.
    let now = startup.retry(|| db.now().err_into());
    let started_at = progress.during("the database to respond", now).await?;
    children.start(shutdown)?;
    let resumed = startup.retry(|| wait_for_resumed_agents(&db, &members));
    progress.during("the agents to start", resumed).await?;

    startup.finish().await;
    watcher.start(shutdown);
    admin.file_watcher = Some(watcher);
    context.start_controller(shutdown, &members.controller, api_listener, admin)?;
    context.start_worker(shutdown, &worker)?;
    progress.during("the fileservers to be scanned", wait_for_scan(startup, &db)).await;
    context.start_router(shutdown, &members.router, listeners, lfs)?;
    let pid = std::process::id();
    data.write_up_file(&UpFile { url: url.clone(), pid, ssh_url: ssh_url.clone() })?;

    let stop = shutdown.draining();
    let readiness = async {
        let all_online =
            wait_until_online(startup, &db, &members, started_at, &mut progress).await?;
        let obstacle = startup.retry(|| find_creation_obstacle(&db, &*context.placement)).await?;
        anyhow::Ok(match obstacle {
            Some(reason) => Readiness::CannotCreate(reason),
            None if all_online => Readiness::Ready,
            None => Readiness::Degraded,
        })
    };
    tokio::select! {
        readiness = readiness => {
            let link = context.local_admin.create_link().map_err(anyhow::Error::from)?;
            on_ready(LocalFleetSummary {
                url: &url,
                login_url: &format!("{url}{link}"),
                git_config: &git.config,
                clone_url: &clone_url,
                ssh_url: ssh_url.as_deref(),
                host_keys,
                data: data.path(),
                goals: &data.path().join("goals"),
                readiness: readiness?,
                agents: children.status_lines(),
            });
            notify::ready(shutdown);
            stop.cancelled().await;
        }
        () = stop.cancelled() => {}
    }

    report("stopping");
    // Commands must stop sending the admin token before another user can take the port.
    data.remove_up_file();
    let in_time = shutdown.finish(shutdown_timeout).await;
    close(&db, &data).await;
    if !in_time {
        report("unfinished work will resume at the next start");
    }
    Ok(())
}

/// Waits a few seconds at most for the controller to roll a restored database forward. Until then,
/// a name may lead to the wrong repository.
async fn wait_for_scan(startup: &Startup, db: &Database) {
    let stop = startup.shutdown.draining();
    if let Some(Err(error)) = stop.run_until_cancelled(scans::wait(db)).await {
        tracing::warn!(error = with_causes(&error), "cannot wait for the scan of the fileservers");
    }
}

/// Without a seal, the next start only waits until the fileservers are scanned.
async fn close(db: &Database, data: &DataDirectory) {
    let seal = format!("{:016x}", rand::random::<u64>());
    if let Ok(Ok(())) = tokio::time::timeout(CLOSE_TIMEOUT, scans::seal_file(db, &seal)).await {
        let _ = data.write_seal(&seal);
    }
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, db.close()).await;
}

/// Whether the directory has a stopped fleet whose database file is missing or empty.
pub fn has_lost_its_database(config: &Config, data: &Path) -> bool {
    let is_missing = match std::fs::metadata(data.join("trued.db")) {
        Ok(file) => file.len() == 0 && !data.join("trued.db-wal").exists(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    };
    let has_fleet = data.join("keys").join(format!("{}.json", fleet::FIRST_AGENT)).exists();
    config.database.url.is_empty() && is_missing && has_fleet && DataDirectory::is_stopped(data)
}

/// Divides the disk's capacity between the agents. If each reported the whole disk, the fleet would
/// overcount both capacity and usage.
fn share_of_disk(data: &Path, agents: usize) -> anyhow::Result<ByteSize> {
    let stat = rustix::fs::statvfs(data)
        .with_context(|| format!("reading file system statistics for {}", data.display()))?;
    let total = stat.f_blocks.saturating_mul(stat.f_frsize);
    Ok(ByteSize::new(total / u64::try_from(agents.max(1))?))
}

/// Opens and migrates the database, and creates the fleet identity and goals role if missing.
async fn open_database(
    startup: &Startup,
    config: &Config,
    data: &DataDirectory,
) -> anyhow::Result<(Database, trued_db::topology::fleet::FleetIdentity)> {
    let url = match config.database.url.as_str() {
        "" => format!("sqlite:{}", data.path().join("trued.db").display()),
        url => url.to_owned(),
    };
    let db = startup.connect(config, || database::open(&url)).await?;
    let identity = startup.retry(|| migrate(&db, config, data)).await?;
    let seal = data.take_seal();
    startup.retry(|| scans::distrust_file(&db, seal.as_deref()).err_into()).await?;
    Ok((db, identity))
}

async fn migrate(
    db: &Database,
    config: &Config,
    data: &DataDirectory,
) -> anyhow::Result<trued_db::topology::fleet::FleetIdentity> {
    let has_fleet = data.credentials_path(fleet::FIRST_AGENT).exists();
    let unmet = trued_db::engine::requirements::unmet(db).await?;
    if !has_fleet && !unmet.is_empty() {
        return Err(ServerError::invalid(unmet.join("; ")).into());
    }
    for problem in unmet {
        tracing::warn!(target: EVENT, "{problem}");
    }
    db.migrate().await?;
    for warning in trued_revisions::store_builtins(db).await?.warnings {
        tracing::warn!(target: EVENT, "{warning}");
    }
    // A new identity would not match the existing keys and disks.
    if has_fleet && trued_db::topology::fleet::find(db).await?.is_none() {
        let path = data.path().display();
        return Err(ServerError::invalid(format!("{path} has a fleet, but its database is empty"))
            .hint(format!(
                "check the database URL, or rebuild the database from the disks with `trued \
                 inventory rebuild --data {path}`"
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

        let late = Instant::now() > deadline;
        let due = progress.is_due();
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

/// Places an empty repository without recording it. Returns the reason if that fails.
async fn find_creation_obstacle(
    db: &Database,
    placement: &dyn Placement,
) -> anyhow::Result<Option<String>> {
    let fleet = retry_for(READY_TIMEOUT, || fileservers::all(db)).await?;
    let replication_factor =
        retry_for(READY_TIMEOUT, || fleet_settings::default_replication_factor(db)).await?;
    let repository = NewRepository {
        name: "example".to_owned(),
        object_format: ObjectFormat::Sha1,
        replication_factor,
        bytes: ByteSize::ZERO,
        labels: Labels::default(),
        parent_id: None,
        preferred: BTreeSet::new(),
        shared_bytes: ByteSize::ZERO,
    };
    let creation = Creation::new(repository, placement, &fleet).await;
    let placed = creation.and_then(|creation| creation.place(Vec::new()));
    Ok(placed.err().map(|error| match &error {
        PlacementError::NoQuorum(NoQuorum { cause: Some(cause), .. }) => {
            format!("{error}: {cause}")
        }
        _ => error.to_string(),
    }))
}
