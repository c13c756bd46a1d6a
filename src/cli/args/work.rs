//! Subcommands and flags for findings, attempts, repairs and limits.

use super::resources::ChangeArgs;
use super::validate_duration;
use clap::{Args, Subcommand};
use std::path::PathBuf;
use trued_model::finding::FindingState;

/// Arguments of `trued backlog`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BacklogArgs {
    /// The subcommand to run. Defaults to listing the backlog.
    #[command(subcommand)]
    pub verb: Option<BacklogSubcommand>,
    /// Selects the findings to list.
    #[command(flatten)]
    pub filter: FindingFilterArgs,
    /// Maximum number of findings.
    #[arg(long, default_value_t = 100, value_name = "N")]
    pub limit: u32,
}

/// Filter for findings. An omitted flag matches everything.
#[derive(Debug, Clone, Default, Args)]
pub struct FindingFilterArgs {
    /// Filter by goal.
    #[arg(long)]
    pub goal: Option<String>,
    /// Filter by fileserver.
    #[arg(long, value_name = "NAME")]
    pub fileserver: Option<String>,
    /// Filter by state: waiting, ready, running, held or stuck.
    #[arg(long)]
    pub state: Option<FindingState>,
}

/// Selects the findings that a backlog subcommand acts on.
#[derive(Debug, Clone, Default, Args)]
pub struct FindingSelectionArgs {
    /// Finding IDs. Defaults to all findings that currently match the filter.
    #[arg(value_name = "ID")]
    pub ids: Vec<i64>,
    /// Selects findings when no IDs are given.
    #[command(flatten)]
    pub filter: FindingFilterArgs,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Subcommands of `trued backlog`.
#[derive(Debug, Subcommand)]
pub enum BacklogSubcommand {
    /// Show a finding with its evidence, wait reason and attempt history.
    Show {
        /// Finding ID.
        id: i64,
    },
    /// Retry findings that are stuck or backing off, and reset their attempt counters.
    Retry {
        /// The findings to retry.
        #[command(flatten)]
        selection: FindingSelectionArgs,
    },
    /// Cancel the attempts of findings and temporarily block new ones.
    Cancel {
        /// How long to block new attempts.
        #[arg(long = "for", default_value = "1h", value_parser = validate_duration, value_name = "DURATION")]
        wait: String,
        /// The findings to cancel.
        #[command(flatten)]
        selection: FindingSelectionArgs,
    },
    /// Override the priority of findings.
    Bump {
        /// Priority from 0 to 999. Higher runs sooner.
        #[arg(long, default_value_t = 999, value_parser = clap::value_parser!(i32).range(0..=999), value_name = "N")]
        priority: i32,
        /// The findings to change.
        #[command(flatten)]
        selection: FindingSelectionArgs,
    },
}

/// Arguments of `trued attempts`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct AttemptsArgs {
    /// The subcommand to run. Defaults to listing attempts.
    #[command(subcommand)]
    pub verb: Option<AttemptSubcommand>,
    /// Refresh flags.
    #[command(flatten)]
    pub watch: WatchArgs,
}

/// Flags of commands that can refresh their output.
#[derive(Debug, Clone, Args)]
pub struct WatchArgs {
    /// Refresh continuously: redraw on a terminal, or print one JSON line per update in a pipe.
    #[arg(long)]
    pub watch: bool,
    /// Refresh interval.
    #[arg(long, default_value = "1s", value_parser = validate_duration, value_name = "DURATION")]
    pub interval: String,
}

/// Arguments of `trued status`.
#[derive(Debug, Clone, Args)]
pub struct StatusArgs {
    /// Show everything, even if it takes more than 24 lines.
    #[arg(long)]
    pub all: bool,
    /// Refresh flags.
    #[command(flatten)]
    pub watch: WatchArgs,
}

/// Subcommands of `trued attempts`.
#[derive(Debug, Subcommand)]
pub enum AttemptSubcommand {
    /// Cancel an attempt. Its finding is deferred for one minute.
    Cancel {
        /// Attempt ID.
        id: i64,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Arguments of `trued limits`.
#[derive(Debug, Args)]
pub struct LimitsCommand {
    /// The subcommand to run. Defaults to showing the limits.
    #[command(subcommand)]
    pub verb: Option<LimitSubcommand>,
}

/// Subcommands of `trued limits`.
#[derive(Debug, Subcommand)]
pub enum LimitSubcommand {
    /// Show every limit and its source: a repair file, the configuration or a run-time override.
    Show,
    /// Override a limit at run time. It applies within seconds and lasts until it is unset.
    Set {
        /// `REPAIR.KEY` as written in the repair file, or `fleet.in_flight`.
        name: String,
        /// A number. `bytes_per_second` also accepts a size such as 20MiB.
        value: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Remove an override and restore the value from the file.
    Unset {
        /// `REPAIR.KEY`, or `fleet.in_flight`.
        name: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Arguments of `trued repair`.
#[derive(Debug, Args)]
pub struct RepairCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: RepairSubcommand,
}

/// Subcommands of `trued repair`.
#[derive(Debug, Subcommand)]
pub enum RepairSubcommand {
    /// List repairs.
    List,
    /// Show a repair and its limits.
    Show {
        /// Repair name.
        name: String,
    },
    /// Validate repair files. Defaults to those in `repairs.directory`, else those in the data
    /// directory, else the built-in repairs. Exit code 1 if a file is invalid.
    Check {
        /// Repair files.
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}
