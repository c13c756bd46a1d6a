//! Command-line interface: arguments, output and exit codes.
//!
//! Data goes to stdout and everything else to stderr. An error is a single message with an optional
//! hint. The exit code identifies the kind of error ([`failure::Exit`]).

/// Replaces the standard macro, which panics if the write fails. Ctrl-C also kills `tee`, and a log
/// may be on a full disk; neither may interrupt work or a graceful shutdown.
macro_rules! eprintln {
    ($($args:tt)*) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!("{}\n", format_args!($($args)*)));
    }};
}

/// Like `eprintln!`, without the trailing newline.
macro_rules! eprint {
    ($($args:tt)*) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!($($args)*));
    }};
}

pub mod args;
pub mod attempts;
pub mod audit;
pub mod backlog;
pub mod backup;
pub mod client;
pub mod command_hint;
pub mod component;
pub mod confirm;
pub mod daemon;
pub mod debug_rule;
pub mod drain;
pub mod failure;
pub mod fileserver;
pub mod git_token;
pub mod goal;
pub mod health;
pub mod import;
pub mod init;
pub mod inventory;
pub mod join_token;
pub mod label;
pub mod lfs;
pub mod limits;
pub mod manual;
pub mod migrate;
pub mod mirror;
pub mod output;
pub mod quota;
pub mod remedy;
pub mod repair;
pub mod repo;
pub mod routing;
pub mod settings;
pub mod ssh_key;
pub mod status;
pub mod timeline;
pub mod token;
pub mod top;
pub mod up;
pub mod watch;
pub mod webhook;
pub mod why;

use args::{Arguments, Command};
use failure::Exit;
use std::process::ExitCode;
use tracing::Level;
use trued_runtime::telemetry;

/// Parses the command line and runs the command.
#[must_use]
pub fn main() -> ExitCode {
    execute(args::examples::parse(std::env::args_os()), run)
}

/// Runs `command` on a new async runtime, prints any error and returns the exit code.
///
/// If parsing failed, prints the usage error or the requested help instead.
pub fn execute<A>(
    arguments: Result<A, clap::Error>,
    command: impl AsyncFnOnce(A) -> anyhow::Result<Exit>,
) -> ExitCode {
    let arguments = match arguments {
        Ok(arguments) => arguments,
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { Exit::Usage as u8 } else { 0 });
        }
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("trued: cannot start the async runtime: {error}");
            return ExitCode::from(Exit::Failed as u8);
        }
    };
    let outcome = runtime.block_on(command(arguments));
    // A blocking read of stdin must not keep the process alive.
    runtime.shutdown_background();
    telemetry::traces::flush();
    match outcome {
        Ok(exit) => ExitCode::from(exit as u8),
        Err(error) => {
            failure::print(&error);
            ExitCode::from(failure::exit_code_of(&error) as u8)
        }
    }
}

/// Hides what this process and its children create from other users, including scratch clones and
/// the files that git writes. Keeps a umask that already denies others all access.
fn restrict_umask() {
    use rustix::fs::Mode;
    let inherited = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    if inherited.contains(Mode::RWXO) {
        rustix::process::umask(inherited);
    }
}

/// Runs one command.
///
/// # Errors
/// Returns the command's error.
pub async fn run(arguments: Arguments) -> anyhow::Result<Exit> {
    let Arguments { global, command } = arguments;
    // These commands write only files that are meant for other users: definitions and manuals.
    if !matches!(
        command,
        Command::Config(_) | Command::Goal(_) | Command::Repair(_) | Command::Man { .. }
    ) {
        restrict_umask();
    }
    let human_readable = matches!(command, Command::Up(_));
    // Service name for traces. Only long-running commands have one.
    let service_name = match command {
        Command::Up(_) => Some("trued"),
        Command::Serve(_) => Some("trued-controller"),
        Command::Worker(_) => Some("trued-worker"),
        Command::Router(_) => Some("trued-router"),
        Command::Agent(_) => Some("trued-agent"),
        _ => None,
    };
    // Short commands print their own output. Long-running commands also log their activity.
    let is_daemon = service_name.is_some() && !human_readable;
    let level = global.log_level.unwrap_or(if is_daemon { Level::INFO } else { Level::WARN });
    let traces = service_name.and_then(|name| {
        settings::trace_endpoint(&global)
            .map(|(url, roots)| telemetry::traces::layer(&url, &roots, name))
    });
    telemetry::init(global.log_format.into(), level, human_readable, traces.transpose()?)?;
    let exit = match command {
        Command::Up(up) => Box::pin(up::run(&global, up)).await,
        Command::Serve(serve) => daemon::serve(&global, serve).await,
        Command::Worker(worker) => daemon::worker(&global, worker).await,
        Command::Router(router) => daemon::router(&global, router).await,
        Command::Agent(agent) => daemon::agent(&global, agent).await,
        Command::Init(options) => Box::pin(init::run(&global, options)).await,
        Command::JoinToken(options) => join_token::run(&global, options).await,
        Command::Migrate(options) => migrate::run(&global, options).await,
        Command::Inventory(options) => inventory::run(&global, options).await,
        Command::Component(options) => component::run(&global, options).await,
        Command::Audit(options) => audit::run(&global, options).await,
        Command::Token(options) => token::run(&global, options).await,
        Command::GitToken(options) => git_token::run(&global, options).await,
        Command::SshKey(options) => ssh_key::run(&global, options).await,
        Command::Webhook(options) => webhook::run(&global, options).await,
        Command::Repo(options) => repo::run(&global, options).await,
        Command::Mirror(options) => Box::pin(mirror::run(&global, options)).await,
        Command::Backup(options) => Box::pin(backup::run(&global, options)).await,
        Command::Fileserver(options) => fileserver::run(&global, options).await,
        Command::Goal(options) => goal::run(&global, options).await,
        Command::Repair(options) => repair::run(&global, options).await,
        Command::Backlog(options) => backlog::run(&global, options).await,
        Command::Attempts(options) => attempts::run(&global, options).await,
        Command::Limits(options) => limits::run(&global, options).await,
        Command::Quota(options) => quota::run(&global, options).await,
        Command::Route(options) => routing::run(&global, options).await,
        Command::DebugRule(options) => debug_rule::run(&global, options).await,
        Command::Why(options) => why::run(&global, &options).await,
        Command::Status(options) => status::run(&global, &options).await,
        Command::Top(options) => top::run(&global, &options).await,
        Command::Health(options) => health::run(&global, options).await,
        Command::Config(options) => settings::run(&global, &options).await,
        Command::Completions { shell } => Ok(manual::completions(shell)),
        Command::Man { command, directory } => manual::run(&command, directory.as_deref()),
    }?;
    // Long-running commands print only status to stdout, so a failed write does not fail them.
    if service_name.is_none() {
        output::check_written()?;
    }
    Ok(exit)
}
