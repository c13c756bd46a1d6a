//! `trued serve`, `worker`, `router` and `agent`.

use trued_server::process::{self, AgentProcessOptions, ControllerOptions};

use super::args::{AgentArgs, GlobalArgs, RouterArgs, ServeArgs, WorkerArgs};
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
    let config = settings::for_process(global, &flags)?;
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
    let config = settings::for_process(global, &flags)?;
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
    let config = settings::for_process(global, &flags)?;
    Box::pin(process::run_router(config, &args.credentials, print_ready)).await?;
    Ok(Exit::Done)
}

/// Runs `trued agent`.
///
/// # Errors
/// Fails if the agent cannot start.
pub async fn agent(global: &GlobalArgs, args: AgentArgs) -> anyhow::Result<Exit> {
    let flags = [("--capacity", "agent.capacity", args.capacity)];
    let config = settings::for_process(global, &flags)?;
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

fn print_ready(description: &str) {
    eprintln!("ready: {description}");
}
