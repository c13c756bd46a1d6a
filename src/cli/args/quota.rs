//! Arguments of `trued quota`.

use clap::{Args, Subcommand};
use trued_config::value;
use trued_model::DurationMs;
use trued_model::traffic::Dimension;

use super::ChangeArgs;

/// Arguments of `trued quota`.
#[derive(Debug, Args)]
pub struct QuotaCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: QuotaSubcommand,
}

/// Subcommands of `trued quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaSubcommand {
    /// List the default quotas and the current overrides.
    List,
    /// Override the quota of a repository, user or address for a limited time.
    ///
    /// A quota is a share of each fileserver's CPU, memory and bandwidth. Fetches over quota wait
    /// for other fetches, but still use idle capacity, so a quota does not block a client. Agents
    /// apply the change within seconds.
    Set {
        /// The holder of the quota.
        #[command(flatten)]
        account: AccountArgs,
        /// Share in percent. 0 allows only idle capacity, and 100 removes the quota.
        #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
        percent: u8,
        /// Duration, such as 2h. At most 30d.
        #[arg(id = "length", long = "for", value_name = "DURATION", value_parser = value::duration)]
        for_ms: DurationMs,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Show the change without applying it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove an override before it expires.
    Unset {
        /// The holder of the quota.
        #[command(flatten)]
        account: AccountArgs,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Selects a repository, user or address.
#[derive(Debug, Args)]
pub struct AccountArgs {
    /// Kind of NAME: repository, user or address.
    #[arg(value_name = "KIND")]
    pub dimension: Dimension,
    /// The repository, user or IP address. The user anonymous stands for all clients without
    /// credentials, and an IPv6 address for its /64 network.
    pub name: String,
}
