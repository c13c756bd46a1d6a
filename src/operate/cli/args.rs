//! Flags and value parsers that several commands share. A command declares its own arguments beside
//! its implementation.
//!
//! A flag has one meaning and one value name in every command, and no command redefines a global
//! flag. For example, `--url` is always the API, and an agent's address is `--agent-url`.

mod blank;
mod time;

pub(crate) use time::{parse_past_time, parse_start_time};

use crate::failure::CliError;
use clap::{Args, Parser, ValueEnum};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;
use trued_api_types::MAX_REPLICATION_FACTOR;
use trued_model::Timestamp;
use trued_model::settings::value;
use trued_runtime::telemetry::LogFormat;

pub(crate) const DEFAULT_DATA_DIRECTORY: &str = "./trued-data";
pub(crate) const URL_ENV_VAR: &str = "TRUED_URL";

/// Flags accepted by every command.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// API URL. Defaults to the URL recorded in the --data directory.
    #[arg(long, global = true, env = URL_ENV_VAR, value_name = "URL")]
    pub url: Option<String>,
    /// File that contains the API token. Defaults to the value of `TRUED_TOKEN`, or else, for the
    /// fleet that runs in the --data directory, to its admin.token.
    #[arg(long, global = true, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Data directory of `trued up`.
    #[arg(long, global = true, default_value = DEFAULT_DATA_DIRECTORY, value_name = "DIR")]
    pub data: PathBuf,
    /// Output format.
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table)]
    #[arg(value_name = "FORMAT")]
    pub output: OutputFormat,
    /// Log level: error, warn, info, debug or trace. Defaults to info for serve, worker, router and
    /// agent, and to warn for other commands.
    #[arg(long, global = true, env = "TRUED_LOG_LEVEL", value_name = "LEVEL")]
    pub log_level: Option<tracing::Level>,
    /// Log format.
    #[arg(long, global = true, value_enum, default_value_t = LogFormatArg::Text)]
    #[arg(value_name = "FORMAT")]
    pub log_format: LogFormatArg,
    /// Configuration file whose values override /etc/trued/trued.toml.
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// Flags shared by commands that make changes.
#[derive(Debug, Clone, Default, Args)]
pub struct ChangeArgs {
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    /// Show the change without applying it.
    #[arg(long)]
    pub dry_run: bool,
}

impl ChangeArgs {
    /// Returns the reason for an `action` that must have one, such as "removing a key".
    pub fn required_reason(&self, action: &str) -> Result<String, CliError> {
        self.reason.clone().filter(|reason| !reason.trim().is_empty()).ok_or_else(|| {
            CliError::usage(format!("{action} requires --reason"))
                .hint("add --reason 'TEXT'; it is recorded in the audit log")
        })
    }
}

/// When an exception expires.
#[derive(Debug, Clone, Copy, Args)]
#[group(id = "end", multiple = false)]
pub(crate) struct EndArgs {
    /// End time, such as 'tomorrow 08:00' or 2026-03-01T08:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = time::parse_future_time)]
    pub until: Option<Timestamp>,
    /// Duration, such as 2h.
    #[arg(long = "for", value_name = "DURATION", value_parser = value::duration)]
    pub length: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable table.
    Table,
    /// Table with every field of the JSON output.
    Wide,
    /// JSON.
    Json,
    /// CSV with one row per list item.
    Csv,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormatArg {
    /// Human-readable text.
    Text,
    /// JSON.
    Json,
}

impl From<LogFormatArg> for LogFormat {
    fn from(log: LogFormatArg) -> Self {
        match log {
            LogFormatArg::Text => Self::Text,
            LogFormatArg::Json => Self::Json,
        }
    }
}

/// Parses a command line with the definition `command`.
pub fn parse<T: Parser>(
    mut command: clap::Command,
    line: impl Iterator<Item = OsString>,
) -> Result<T, clap::Error> {
    let matches = command.try_get_matches_from_mut(line)?;
    blank::reject(&mut command, &matches)?;
    T::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

// The `validate_*` parsers keep the text, for flags that the configuration parses again.

pub(crate) fn validate_duration(text: &str) -> Result<String, String> {
    value::duration(text).map(|_| text.to_owned())
}

pub(crate) fn validate_size(text: &str) -> Result<String, String> {
    value::size(text).map(|_| text.to_owned())
}

pub(crate) fn validate_schedule(text: &str) -> Result<String, String> {
    value::schedule(text).map(|_| text.to_owned())
}

/// Parses a replication factor and checks its range before any request is sent.
pub(crate) fn parse_replication_factor(text: &str) -> Result<u32, String> {
    value::count(text, 1, MAX_REPLICATION_FACTOR)
}
