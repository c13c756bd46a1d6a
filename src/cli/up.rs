//! `trued up`: runs a whole fleet on one machine.

use trued_server::local::{self, LocalFleetOptions, LocalFleetSummary};

use super::args::{GlobalArgs, LogFormatArg, UpArgs};
use super::failure::Exit;
use super::{command_hint, output, settings};

/// Runs the fleet until Ctrl-C or SIGTERM.
///
/// # Errors
/// Fails if the fleet cannot start.
pub async fn run(global: &GlobalArgs, args: UpArgs) -> anyhow::Result<Exit> {
    let flags = [
        ("--database-url", "database.url", args.database_url),
        ("--listen", "http.listen", args.listen.map(|address| address.to_string())),
        ("--schedule", "goals.schedule", args.schedule),
        ("--grace", "fleet.grace", args.grace),
        ("--capacity", "agent.capacity", args.capacity),
        ("--router-listen", "router.listen", args.router_listen.map(|address| address.to_string())),
    ];
    let config = settings::for_process(global, &flags)?;
    let options = LocalFleetOptions {
        data: global.data.clone(),
        fileservers: args.fileservers,
        respawn: !args.no_respawn,
        log_flags: log_flags(global),
    };
    let on_ready = |summary: LocalFleetSummary<'_>| {
        print_summary(&summary);
        output::line(&next_steps(global));
    };
    Box::pin(local::run(config, options, |line| eprintln!("{line}"), on_ready)).await?;
    Ok(Exit::Done)
}

/// Returns the log flags for the agents, which would otherwise use the defaults of `trued agent`.
pub(crate) fn log_flags(global: &GlobalArgs) -> Vec<String> {
    let level = global.log_level.unwrap_or(tracing::Level::WARN);
    let format = match global.log_format {
        LogFormatArg::Text => "text",
        LogFormatArg::Json => "json",
    };
    vec![format!("--log-level={level}"), format!("--log-format={format}")]
}

/// Formats suggested commands to run in another terminal.
fn next_steps(global: &GlobalArgs) -> String {
    let commands = ["repo import PATH…", "status", "why NAME"]
        .map(|arguments| command_hint::command(global, arguments));
    format!("next         {}    (Ctrl-C stops)", commands.join("    "))
}

fn print_summary(summary: &LocalFleetSummary<'_>) {
    let LocalFleetSummary { url, clone_url, ssh_url, host_keys, data, goals, agents, all_online } =
        summary;
    let state = if *all_online { "ready" } else { "ready, but not all fileservers are online" };
    output::line(&format!("{state}: {url}"));
    output::line(&format!("router       {clone_url}  (git clone {clone_url}/NAME.git)"));
    if let Some(ssh_url) = ssh_url {
        output::line(&format!("ssh          {ssh_url}  (host keys {})", host_keys.join(", ")));
    }
    output::line(&format!("data         {}", data.display()));
    output::line(&format!("goals        {}", goals.display()));
    for line in agents {
        output::line(line);
    }
}
