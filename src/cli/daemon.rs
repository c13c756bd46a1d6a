//! `trued serve`, `worker`, `router` and `agent`.

use std::path::Path;
use trued_model::grant::Role;
use trued_server::ProcessConfig;
use trued_server::join::{self, AgentJoinOptions, JoinOptions};
use trued_server::process::{self, AgentProcessOptions, ControllerOptions};

use super::args::{AgentArgs, GlobalArgs, JoinArgs, RouterArgs, ServeArgs, WorkerArgs};
use super::failure::Exit;
use super::settings;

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
    let config =
        prepare(global, &flags, &args.credentials, args.join, Role::Controller, None).await?;
    let options = ControllerOptions {
        credentials: args.credentials,
        worker_credentials: args.worker_credentials.filter(|_| args.worker),
    };
    Box::pin(process::run_controller(config, options, print_ready)).await?;
    Ok(Exit::Done)
}

/// Runs `trued worker`.
///
/// # Errors
/// Fails if the worker cannot start.
pub async fn worker(global: &GlobalArgs, args: WorkerArgs) -> anyhow::Result<Exit> {
    let flags = [("--database-url", "database.url", args.database_url)];
    let config = prepare(global, &flags, &args.credentials, args.join, Role::Worker, None).await?;
    Box::pin(process::run_worker(config, &args.credentials, print_ready)).await?;
    Ok(Exit::Done)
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
    let config = prepare(global, &flags, &args.credentials, args.join, Role::Router, None).await?;
    Box::pin(process::run_router(config, &args.credentials, print_ready)).await?;
    Ok(Exit::Done)
}

/// Runs `trued agent`.
///
/// # Errors
/// Fails if the agent cannot start.
pub async fn agent(global: &GlobalArgs, args: AgentArgs) -> anyhow::Result<Exit> {
    let flags = [("--capacity", "agent.capacity", args.capacity)];
    let location = Some(AgentJoinOptions {
        root: args.root.clone(),
        listen: args.listen,
        rack: args.rack,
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
    flags: &[(&str, &str, Option<String>)],
    credentials: &Path,
    args: JoinArgs,
    role: Role,
    agent: Option<AgentJoinOptions>,
) -> anyhow::Result<ProcessConfig> {
    let mut flags = flags.to_vec();
    flags.push(("--join", "join.url", args.join));
    let config = settings::for_process(global, &flags)?;
    let options = JoinOptions { token_file: args.join_token_file, name: args.name, role, agent };
    Box::pin(join::ensure_credentials(&config, credentials, options)).await?;
    Ok(config)
}

fn print_ready(description: &str) {
    eprintln!("ready: {description}");
}
