//! Subcommands and flags of `trued health`.

use super::goal::validate_timestamp;
use super::{ChangeArgs, validate_duration};
use clap::{Args, Subcommand};

/// Arguments of `trued health`.
#[derive(Debug, Args)]
pub struct HealthCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: HealthSubcommand,
}

/// Subcommands of `trued health`.
#[derive(Debug, Subcommand)]
pub enum HealthSubcommand {
    /// Mute a health code or an unmet goal for a limited time. `trued status` shows it as muted.
    /// Last-replica alerts cannot be muted.
    #[command(group = clap::ArgGroup::new("end").required(true).args(["until", "length"]))]
    Mute {
        /// Health code, such as `FILESERVER_SILENT`. `trued status` shows the active codes, and
        /// docs/runbook/README.md lists all codes. `GOAL_UNMET:NAME` is the warning that goal NAME
        /// is unmet.
        code: String,
        /// End time, such as 2026-03-01T08:00:00Z.
        #[arg(long, value_name = "TIME", value_parser = validate_timestamp, conflicts_with = "length")]
        until: Option<String>,
        /// Duration, such as 2h.
        #[arg(id = "length", long = "for", value_name = "DURATION", value_parser = validate_duration)]
        length: Option<String>,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Show the change without applying it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Unmute a health code or a goal's warning.
    Unmute {
        /// Health code, or `GOAL_UNMET:NAME`.
        code: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}
