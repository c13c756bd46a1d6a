//! Command-line interface: arguments, output and exit codes.
//!
//! Data goes to stdout and everything else to stderr. An error is a single message with an optional
//! hint. The exit code identifies the kind of error ([`failure::Exit`]).
//!
//! `commands/` has one module per top-level command, and `commands.rs` lists them.

/// Replaces the standard macro, which panics if the write fails. Ctrl-C also kills `tee`, and a log
/// may be on a full disk; neither may interrupt work or a graceful shutdown.
macro_rules! eprint {
    ($($args:tt)*) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!($($args)*));
    }};
}

/// Replaces the standard macro, for the same reason as `eprint!`.
macro_rules! eprintln {
    ($($args:tt)*) => {{
        eprint!("{}\n", format_args!($($args)*));
    }};
}

mod commands;

// What the commands share. `trued-bench` uses the public modules too.
pub mod args;
mod client;
mod command_hint;
mod confirm;
mod deadline;
pub mod failure;
mod help;
mod lfs;
pub mod output;
mod remedy;
pub mod settings;
mod watch;

pub use commands::runnable_commands;

use failure::Exit;
use std::process::ExitCode;
use trued_runtime::telemetry;

/// Parses the command line and runs the command.
pub fn main() -> ExitCode {
    trued_server::allocator::configure();
    // An agent's child needs no runtime, logging or configuration.
    if let Some(exit) = trued_server::run_pack_checker_if_requested() {
        return exit;
    }
    execute(commands::parse(std::env::args_os()), commands::run)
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
            // clap also returns `--help` and `--version` as errors, which it prints to stdout.
            let exit = if error.use_stderr() { Exit::Usage } else { Exit::Done };
            return ExitCode::from(exit as u8);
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
