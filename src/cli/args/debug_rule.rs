//! Arguments of `trued debug-rule`.

use clap::{Args, Subcommand};
use trued_config::value;
use trued_model::DurationMs;
use trued_model::debug_rule::{DebugAction, ReadKind};

use super::ChangeArgs;

/// Arguments of `trued debug-rule`.
#[derive(Debug, Args)]
pub struct DebugRuleCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: DebugRuleSubcommand,
}

/// Subcommands of `trued debug-rule`.
#[derive(Debug, Subcommand)]
pub enum DebugRuleSubcommand {
    /// List the current debug rules.
    List,
    /// Log, delay or fail a share of reads for a limited time.
    ///
    /// A read must match all conditions given. Routers apply the rule within seconds. Injected
    /// delays and failures do not count against a fileserver or replica. Pushes are not affected.
    Add(AddDebugRuleArgs),
    /// Remove a debug rule before it expires.
    Remove {
        /// The rule's ID.
        id: i64,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Arguments of `trued debug-rule add`.
#[derive(Debug, Args)]
pub struct AddDebugRuleArgs {
    /// What routers do with the selected reads: log, delay or fail.
    pub action: DebugAction,
    /// Share of the matching reads to select, in percent.
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    pub percent: u8,
    /// Length of the delay, such as 500ms. At most 1m.
    #[arg(long, value_name = "DURATION", value_parser = value::duration)]
    pub delay: Option<DurationMs>,
    /// Match only reads of this repository.
    #[arg(long, value_name = "NAME")]
    pub repository: Option<String>,
    /// Match only reads by this user. The user anonymous is all clients without credentials.
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,
    /// Match only requests to this fileserver. A failed read continues on another replica.
    #[arg(long, value_name = "NAME")]
    pub fileserver: Option<String>,
    /// Match only reads of this kind: list, fetch or archive.
    #[arg(long, value_name = "KIND")]
    pub kind: Option<ReadKind>,
    /// Time until the rule expires, such as 10m. At most 1h.
    #[arg(id = "length", long = "for", value_name = "DURATION", value_parser = value::duration)]
    pub for_ms: DurationMs,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT")]
    pub reason: String,
    /// Show the change without applying it.
    #[arg(long)]
    pub dry_run: bool,
}
