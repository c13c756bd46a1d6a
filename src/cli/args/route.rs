//! Arguments of `trued route`.

use clap::{Args, Subcommand};
use std::path::PathBuf;
use trued_config::value;
use trued_model::DurationMs;

/// Arguments of `trued route`.
#[derive(Debug, Args)]
pub struct RouteCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: RouteSubcommand,
}

/// Subcommands of `trued route`.
#[derive(Debug, Subcommand)]
pub enum RouteSubcommand {
    /// Print the routing rules.
    Show,
    /// Replace the routing rules. Invalid rules are refused and the previous ones stay.
    ///
    /// Rules choose among the in-sync replicas of a read. Routers apply them within seconds. The
    /// syntax is in docs/reference/routing-rules.md.
    Set {
        /// File with one rule per line. An empty file, such as /dev/null, removes all rules.
        file: PathBuf,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Validate the rules without applying them.
        #[arg(long)]
        dry_run: bool,
    },
    /// Show how the routing rules choose among the replicas of a repository.
    Explain {
        /// The repository's name or ID.
        name: String,
        /// The user who reads. Defaults to anonymous.
        #[arg(long)]
        user: Option<String>,
    },
    /// Issue a token that sends a client's reads of one repository to one fileserver.
    ///
    /// The client sends it in the HTTP header trued-route or the SSH variable `TRUED_ROUTE`. Such
    /// reads ignore the routing rules and do not fail over. The token grants no access.
    Override {
        /// The repository's name or ID.
        name: String,
        /// A fileserver with an in-sync replica.
        fileserver: String,
        /// Lifetime of the token, such as 30m. At most 1d.
        #[arg(id = "length", long = "for", value_name = "DURATION", value_parser = value::duration)]
        for_ms: DurationMs,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Validate the request without issuing a token.
        #[arg(long)]
        dry_run: bool,
    },
}
