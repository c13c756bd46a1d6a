//! `trued up`: runs a whole fleet on one machine.
//!
//! The controller, worker and API run in this process. Each fileserver's agent is a separate
//! process, so that users can kill it. Starting again resumes the existing fleet.

pub mod child;
pub mod directory;
pub mod router_listener;
pub mod fleet;
pub mod builtin_files;
pub mod startup_progress;

use super::args::{GlobalArgs, UpArgs};
use super::client::UpFile;
use super::failure::Exit;
use super::daemon::files::{self, DefinitionDirectories};
use super::daemon::wiring::{ProcessContext, ControllerInputs};
use super::daemon::api_listener::ApiListener;
use super::daemon::{SHUTDOWN_TIMEOUT, sighup, notify, wait_for_signal};
use super::{command_hint, migrate, output, settings};
use trued_config::{Config, ConfigLayers};
use trued_db::{Database, fileservers};
use trued_goals::library::write_builtin;
use trued_model::Millis;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::EVENT;
use trued_runtime::telemetry::metrics::Metrics;
use anyhow::Context as _;
use child::AgentSupervisor;
use directory::DataDirectory;
use router_listener::{RouterListener, anonymous_access};
use fleet::LocalFleet;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;
use startup_progress::{POLL_INTERVAL, StartupProgress, offline_fileservers, retry_for, describe_pending, probe_write};

/// How long startup waits for all agents to be online.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Default shutdown grace period for attempts. Unfinished attempts resume at the next start.
const DEFAULT_SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// Runs the fleet until Ctrl-C or SIGTERM.
///
/// # Errors
/// Fails if the fleet cannot start.
pub async fn run(global: &GlobalArgs, args: UpArgs) -> anyhow::Result<Exit> {
    let (layers, mut config) = load_config(global, &args)?;
    let shutdown_timeout = SHUTDOWN_TIMEOUT.max(config.worker.shutdown_grace + Duration::from_secs(4));
    // Run the steps that can fail validation before those that change anything.
    let api_listener = ApiListener::open(&layers, &config).await?;
    let url = api_listener.url.clone();
    let router_listener = RouterListener::bind_if_configured(&layers, &config).await?;
    let mut progress = StartupProgress::begin();
    let data = DataDirectory::acquire(&global.data)?;
    let (db, identity) = progress.during("the database to open", open_database(&config, &data)).await?;
    let directories = directories(&layers, &config, &data)?;
    let prepared = fleet::prepare(&db, &identity, &data, args.fileservers, router_listener.port()?);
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
    let anonymous = anonymous_access(&layers, &config, router_listener.local_addr()?);
    let shutdown = Shutdown::new();
    let goals = std::path::absolute(&directories.goals)?;
    let runtime = ProcessContext::new(global, config, db.clone(), identity, directories);
    let runtime = progress.during("goals to be validated on the database", runtime).await?;
    let unknown_variables = layers.unknown_variables().map(|(name, _)| name.to_owned()).collect();
    let children =
        AgentSupervisor::new(members.agents.clone(), !args.no_respawn, capacity, unknown_variables)?.with_config(&layers);
    sighup::install(&shutdown, global, layers, "reloading goals, repairs, tokens and certificates");
    let started_at = progress.during("the database to respond", db.now()).await?;
    children.start(&shutdown)?;
    let (metrics, router_metrics) = Metrics::with_router();
    let control = runtime.start_controller(&shutdown, ControllerInputs { credentials: &members.controller, api_listener, metrics });
    progress.during("the controller to load its goals", control).await?;
    runtime.start_worker(&shutdown, &members.worker)?;
    runtime.start_router(&shutdown, &members.router, router_listener, anonymous, router_metrics)?;
    data.write_up_file(&UpFile { url: url.clone(), pid: std::process::id() })?;
    let stop = shutdown.token();
    tokio::select! {
        ready = ready(&db, &members, started_at, &mut progress) => {
            print_summary(&url, &clone_url, &data, &goals, &children, ready?);
            output::line(&next_steps(global));
            notify::ready(&shutdown);
            tokio::select! {
                () = wait_for_signal() => {}
                () = stop.cancelled() => {}
            }
        }
        () = wait_for_signal() => {}
        () = stop.cancelled() => {}
    }
    eprintln!("stopping");
    let in_time = shutdown.finish(shutdown_timeout).await;
    data.remove_up_file();
    let _ = tokio::time::timeout(Duration::from_millis(500), db.close()).await;
    if !in_time {
        eprintln!("unfinished work will resume at the next start");
    }
    Ok(Exit::Done)
}

/// Loads the configuration and applies the command-line flags.
fn load_config(global: &GlobalArgs, args: &UpArgs) -> anyhow::Result<(ConfigLayers, Config)> {
    let (layers, mut config) = settings::with_flags(
        global,
        &[
            ("--database-url", "database.url", args.database_url.clone()),
            ("--listen", "http.listen", args.listen.map(|address| address.to_string())),
            ("--schedule", "goals.schedule", args.schedule.clone()),
            ("--grace", "fleet.grace", args.grace.clone()),
            ("--capacity", "agent.capacity", args.capacity.clone()),
            ("--router-listen", "router.listen", args.router_listen.map(|address| address.to_string())),
        ],
    )?;
    if layers.is_default("worker.shutdown_grace") {
        config.worker.shutdown_grace = DEFAULT_SHUTDOWN_GRACE;
    }
    Ok((layers, config))
}

/// Resolves the goal and repair directories, which default to editable copies in the data
/// directory. Each start restores missing built-in files and upgrades unedited ones, so a goal is
/// disabled with `mode: observe` and not by deleting its file.
fn directories(layers: &ConfigLayers, config: &Config, data: &DataDirectory) -> anyhow::Result<DefinitionDirectories> {
    let mut found = files::directory(layers, config);
    let mut modified = Vec::new();
    if layers.is_default("goals.directory") {
        found.goals = data.path().join("goals");
        write_builtin(&found.goals).with_context(|| format!("writing goals to {}", found.goals.display()))?;
        modified.extend(builtin_files::upgrade(data.path(), builtin_files::goals())?);
    }
    if layers.is_default("repairs.directory") {
        let repairs = data.path().join("repairs");
        trued_planner::library::write_shipped(&repairs)
            .with_context(|| format!("writing repairs to {}", repairs.display()))?;
        found.repairs = Some(repairs);
        modified.extend(builtin_files::upgrade(data.path(), builtin_files::repairs())?);
    }
    if !modified.is_empty() {
        tracing::warn!(
            target: EVENT,
            "these files differ from the built-in versions and were not updated: {}; delete a file and restart to restore it",
            modified.join(", ")
        );
    }
    Ok(found)
}

/// Divides the disk's capacity between the agents. If each reported the whole disk, the fleet would
/// overcount both capacity and usage.
fn share_of_disk(data: &Path, agents: usize) -> anyhow::Result<i64> {
    let stat =
        rustix::fs::statvfs(data).with_context(|| format!("reading file system statistics for {}", data.display()))?;
    let total = stat.f_blocks.saturating_mul(stat.f_frsize);
    Ok(i64::try_from(total / u64::try_from(agents.max(1))?).unwrap_or(i64::MAX))
}

async fn open_database(
    config: &Config,
    data: &DataDirectory,
) -> anyhow::Result<(Database, trued_db::fleet::FleetIdentity)> {
    let url = match config.database_url.as_str() {
        "" => format!("sqlite:{}", data.path().join("trued.db").display()),
        url => url.to_owned(),
    };
    let db = migrate::open(&url).await?;
    db.migrate().await?;
    let identity = migrate::ensure_fleet(&db).await?;
    // If permission is denied, `status` shows a note.
    migrate::ensure_goals_role(&db, config).await?;
    Ok((db, identity))
}

/// Waits until all agents are online, and returns `false` on timeout. Waits indefinitely while the
/// database rejects writes, for example on a full disk.
async fn ready(db: &Database, members: &LocalFleet, started_at: Millis, progress: &mut StartupProgress) -> anyhow::Result<bool> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        // A transient error must not stop the components that are already running.
        let read = retry_for(READY_TIMEOUT, || fileservers::all(db));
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
                eprintln!("{}", progress.line(&describe_pending(&offline, write_error.as_deref())));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Formats suggested commands to run in another terminal.
fn next_steps(global: &GlobalArgs) -> String {
    let commands = ["repo import PATH…", "status", "why NAME"].map(|arguments| command_hint::command(global, arguments));
    format!("next         {}    (Ctrl-C stops)", commands.join("    "))
}

fn print_summary(url: &str, clone_url: &str, data: &DataDirectory, goals: &Path, children: &AgentSupervisor, all_online: bool) {
    let state = if all_online { "ready" } else { "ready, but not all fileservers are online" };
    output::line(&format!("{state}: {url}"));
    output::line(&format!("router       {clone_url}  (git clone {clone_url}/NAME.git)"));
    output::line(&format!("data         {}", data.path().display()));
    output::line(&format!("goals        {}", goals.display()));
    for line in children.status_lines() {
        output::line(&line);
    }
}
