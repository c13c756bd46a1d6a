//! The `trued-bench` command line. Global flags, output formats and exit codes are those of
//! `trued`.

mod args;
mod commands;
mod tables;

use args::Arguments;
use clap::CommandFactory as _;
use std::process::ExitCode;
use trued_cli::output;
use trued_runtime::telemetry;

/// Parses the command line and runs the benchmark.
pub fn main() -> ExitCode {
    let arguments = trued_cli::args::parse(Arguments::command(), std::env::args_os());
    trued_cli::execute(arguments, async |Arguments { global, benchmark }| {
        let level = global.log_level.unwrap_or(tracing::Level::WARN);
        telemetry::init(global.log_format.into(), level, telemetry::EventOutput::Log, None)?;
        let exit = commands::run(&global, benchmark).await?;
        output::check_written()?;
        Ok(exit)
    })
}
