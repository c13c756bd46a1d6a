//! Arguments of `trued init` and `trued join-token`, and the flags for joining a fleet.

use super::{ChangeArgs, validate_duration};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use trued_model::grant::Role;

/// Arguments of `trued init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// The first controller's credentials file to create. If it exists, nothing is changed.
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    /// Name of the first controller. Defaults to controller-HOSTNAME.
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Database URL.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
    /// Write the tokens to admin.token and ROLE.token in this directory instead of printing them.
    #[arg(long, value_name = "DIR")]
    pub token_directory: Option<PathBuf>,
}

/// Flags of a component that joins a fleet. They are ignored once its credentials file exists.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Join the fleet through this controller if the credentials file does not exist. The address
    /// is the controller's join.listen. Defaults to join.url.
    #[arg(long, value_name = "URL")]
    pub join: Option<String>,
    /// File that contains the join token. Defaults to the value of `TRUED_JOIN_TOKEN`.
    #[arg(long, value_name = "FILE")]
    pub join_token_file: Option<PathBuf>,
    /// Name to join with. Defaults to the host name for an agent, otherwise to ROLE-HOSTNAME.
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
}

/// Arguments of `trued join-token`.
#[derive(Debug, Args)]
pub struct JoinTokenCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: JoinTokenSubcommand,
}

/// Subcommands of `trued join-token`.
#[derive(Debug, Subcommand)]
pub enum JoinTokenSubcommand {
    /// Create a join token and print it. The token is shown only once and is not stored.
    Create {
        /// Token name. It identifies the token in the audit log.
        name: String,
        /// Role of the components that may join: controller, worker, router or agent.
        #[arg(long, value_name = "ROLE")]
        role: Role,
        /// Number of components that may join.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..), value_name = "N")]
        uses: u16,
        /// Lifetime of the token, at most a year.
        #[arg(id = "length", long = "for", default_value = "1h", value_name = "DURATION", value_parser = validate_duration)]
        length: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List join tokens with their roles and uses. Never shows the secrets.
    List,
    /// Revoke a join token. Components that have joined with it stay in the fleet.
    Revoke {
        /// Token name.
        name: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}
