//! `trued serve`, `worker`, `router` and `agent`.

use crate::args::{GlobalArgs, validate_duration, validate_schedule, validate_size};
use crate::failure::Exit;
use crate::help::examples;
use crate::settings::{self, Flag};
use clap::Args;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use trued_model::grant::Role;
use trued_model::settings::value;
use trued_server::ProcessConfig;
use trued_server::join::{self, AgentJoinOptions, JoinOptions};
use trued_server::process::{self, AgentProcessOptions, ControllerOptions};

#[derive(Debug, Args)]
#[command(after_help = examples(&[
    "trued serve --credentials /etc/trued/ctl-1.json --listen 127.0.0.1:7080",
]))]
pub struct ServeArgs {
    /// The controller's credentials file, from `trued init` or created by joining.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    #[command(flatten)]
    pub join: JoinArgs,
    /// Also run a worker.
    #[arg(long, requires = "worker_credentials")]
    pub worker: bool,
    /// The worker's credentials file, from `trued component add worker NAME`.
    #[arg(long, value_name = "FILE")]
    pub worker_credentials: Option<PathBuf>,
    /// Database URL.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
    /// API listen address.
    #[arg(long, value_parser = value::address, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Default evaluation schedule for goals, as a cron expression with seconds, in UTC.
    #[arg(long, value_parser = validate_schedule, value_name = "CRON")]
    pub schedule: Option<String>,
    /// How long a fileserver may be offline before its replicas are re-replicated.
    #[arg(long, value_parser = validate_duration, value_name = "DURATION")]
    pub grace: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = examples(&[
    "trued worker --credentials worker.json --join https://ctl-1:7081",
]))]
pub struct WorkerArgs {
    /// The worker's credentials file, which joining creates.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    #[command(flatten)]
    pub join: JoinArgs,
    /// Database URL.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = examples(&[
    "trued router --credentials /etc/trued/router-1.json --listen 10.0.0.5:7070",
]))]
pub struct RouterArgs {
    /// The router's credentials file, which joining creates.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    #[command(flatten)]
    pub join: JoinArgs,
    /// Database URL.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
    /// Listen address for Git clients.
    #[arg(long, value_parser = value::address, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
}

#[derive(Debug, Args)]
#[command(after_help = examples(&[
    "trued agent --credentials /etc/trued/fs-01.json --root /srv/git --listen 10.0.0.7:7100",
]))]
pub struct AgentArgs {
    /// The agent's credentials file, which joining creates.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    #[command(flatten)]
    pub join: JoinArgs,
    /// Rack to join with. Defaults to the host name. Ignored after joining.
    #[arg(long, value_name = "RACK")]
    pub rack: Option<String>,
    /// Zone that the rack is in. Ignored after joining.
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// URL to join with, at which other components reach the agent. Defaults to the --listen
    /// address, with the host name in place of a wildcard. After joining, change it with
    /// `trued fileserver set`.
    #[arg(long, value_name = "URL")]
    pub agent_url: Option<String>,
    /// Storage directory that the agent owns.
    #[arg(long, value_name = "DIR")]
    pub root: PathBuf,
    /// Listen address.
    #[arg(long, default_value = "0.0.0.0:7090", value_parser = value::address, value_name = "ADDR")]
    pub listen: SocketAddr,
    /// Capacity that the agent reports, such as 10GiB.
    #[arg(long, value_parser = validate_size, value_name = "SIZE")]
    pub capacity: Option<String>,
    /// Exit when stdin closes, which means that the parent process has exited.
    #[arg(long, hide = true)]
    pub until_stdin_closes: bool,
}

/// Flags of a component that joins a fleet. They are ignored once its credentials file exists.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Join the fleet through this controller if the credentials file does not exist, or if an
    /// agent's disk is new. The address is the controller's join.listen. Defaults to join.url.
    #[arg(long, value_name = "URL")]
    pub join: Option<String>,
    /// File that contains the join token. Defaults to the value of `TRUED_JOIN_TOKEN`.
    #[arg(long, value_name = "FILE")]
    pub join_token_file: Option<PathBuf>,
    /// Name to join with. Defaults to the host name for an agent, otherwise to ROLE-HOSTNAME.
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
}

pub async fn serve(global: &GlobalArgs, args: ServeArgs) -> anyhow::Result<Exit> {
    let flags = [
        Flag::database_url(args.database_url),
        Flag::new("--listen", "http.listen", args.listen),
        Flag::new("--schedule", "goals.schedule", args.schedule),
        Flag::new("--grace", "fleet.grace", args.grace),
    ];
    let config =
        prepare(global, &flags, &args.credentials, args.join, Role::Controller, None).await?;

    let options = ControllerOptions {
        credentials: args.credentials,
        worker_credentials: args.worker_credentials.filter(|_| args.worker),
    };
    Box::pin(process::run_controller(config, options, print_ready)).await?;
    Ok(Exit::Done)
}

pub async fn worker(global: &GlobalArgs, args: WorkerArgs) -> anyhow::Result<Exit> {
    let flags = [Flag::database_url(args.database_url)];
    let config = prepare(global, &flags, &args.credentials, args.join, Role::Worker, None).await?;
    Box::pin(process::run_worker(config, &args.credentials, print_ready)).await?;
    Ok(Exit::Done)
}

pub async fn router(global: &GlobalArgs, args: RouterArgs) -> anyhow::Result<Exit> {
    let flags = [
        Flag::database_url(args.database_url),
        Flag::new("--listen", "router.listen", args.listen),
    ];
    let config = prepare(global, &flags, &args.credentials, args.join, Role::Router, None).await?;
    Box::pin(process::run_router(config, &args.credentials, print_ready)).await?;
    Ok(Exit::Done)
}

pub async fn agent(global: &GlobalArgs, args: AgentArgs) -> anyhow::Result<Exit> {
    let flags = [Flag::new("--capacity", "agent.capacity", args.capacity)];
    let location = Some(AgentJoinOptions {
        root: args.root.clone(),
        listen: args.listen,
        rack: args.rack,
        zone: args.zone,
        url: args.agent_url,
    });
    let config =
        prepare(global, &flags, &args.credentials, args.join, Role::Agent, location).await?;

    let options = AgentProcessOptions {
        credentials: args.credentials,
        root: args.root,
        listen: args.listen,
        has_parent: args.until_stdin_closes,
    };
    let on_ready = |description: &str| {
        // Under `trued up`, the parent prints the addresses.
        if !args.until_stdin_closes {
            print_ready(description);
        }
    };
    Box::pin(process::run_agent(config, options, on_ready)).await?;
    Ok(Exit::Done)
}

/// Loads the configuration, and joins the fleet if the credentials file does not exist yet.
async fn prepare(
    global: &GlobalArgs,
    flags: &[Flag],
    credentials: &Path,
    args: JoinArgs,
    role: Role,
    agent: Option<AgentJoinOptions>,
) -> anyhow::Result<ProcessConfig> {
    let mut flags = flags.to_vec();
    flags.push(Flag::new("--join", "join.url", args.join));
    let config = settings::for_process(global, &flags)?.with_recovery_key_beside(credentials);

    let options = JoinOptions { token_file: args.join_token_file, name: args.name, role, agent };
    Box::pin(join::ensure_credentials(&config, credentials, options)).await?;
    Ok(config)
}

fn print_ready(description: &str) {
    eprintln!("ready: {description}");
}
