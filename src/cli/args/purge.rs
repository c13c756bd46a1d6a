//! Arguments of `trued repo purge-unreachable` and `trued repo purge-lfs`.

use super::ChangeArgs;
use clap::Args;

/// Arguments of `trued repo purge-unreachable`.
#[derive(Debug, Args)]
pub struct PurgeUnreachableArgs {
    /// Repository name or ID.
    pub name: String,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Show the progress of the last purge instead of starting one; exit code 3 if copies remain.
    #[arg(long, conflicts_with_all = ["yes", "reason", "dry_run"])]
    pub status: bool,
    /// Wait until every available fileserver is purged; exit code 3 if a copy remains elsewhere.
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this time, with exit code 6. The purge continues.
    #[arg(long, requires = "wait", value_parser = super::validate_duration, value_name = "DURATION")]
    pub timeout: Option<String>,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Arguments of `trued repo purge-lfs`.
#[derive(Debug, Args)]
pub struct PurgeLfsArgs {
    /// Repository name or ID.
    pub name: String,
    /// Object IDs, as `git lfs ls-files --all --long` prints them; at most 1,000.
    #[arg(required = true, value_name = "OID")]
    pub oids: Vec<String>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}
