//! Arguments of the `trued fileserver` subcommands for draining, stopping and restoring
//! fileservers.

use super::super::validate_duration;
use super::ChangeArgs;
use clap::Args;

/// Arguments of `trued fileserver evacuate`.
#[derive(Debug, Args)]
pub struct EvacuateArgs {
    /// Fileserver names or IDs. Either all are evacuated or none.
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Show progress and blockers until no replicas or running processes remain.
    #[arg(long)]
    pub watch: bool,
    /// Stop watching after this time, with exit code 6.
    #[arg(long, requires = "watch", value_parser = validate_duration, value_name = "DURATION")]
    pub timeout: Option<String>,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Arguments of `trued fileserver quiesce`.
#[derive(Debug, Args)]
pub struct QuiesceArgs {
    /// Fileserver name or ID.
    pub name: String,
    /// Wait until no long-running reads remain and it is safe to reboot.
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this time, with exit code 6.
    #[arg(long, requires = "wait", value_parser = validate_duration, value_name = "DURATION")]
    pub timeout: Option<String>,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Arguments of `trued fileserver lost`.
#[derive(Debug, Args)]
pub struct LostArgs {
    /// Fileserver name or ID.
    pub name: String,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Show progress until the last replica record is dropped.
    #[arg(long)]
    pub watch: bool,
    /// Stop watching after this time, with exit code 6.
    #[arg(long, requires = "watch", value_parser = validate_duration, value_name = "DURATION")]
    pub timeout: Option<String>,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Arguments of `trued fileserver accept-empty`.
#[derive(Debug, Args)]
pub struct AcceptEmptyArgs {
    /// Fileserver name or ID.
    pub name: String,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Arguments of `trued fileserver ok-to-stop`.
#[derive(Debug, Args)]
pub struct OkToStopArgs {
    /// Fileserver names or IDs.
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Duration of the maintenance lease. Other checks treat these fileservers as stopped until it
    /// expires.
    #[arg(long = "for", default_value = "30m", value_parser = validate_duration, value_name = "DURATION")]
    pub duration: String,
    /// Release the maintenance lease.
    #[arg(long)]
    pub release: bool,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}
