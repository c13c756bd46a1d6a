//! Arguments of `trued token` and `trued audit`.

use super::{ChangeArgs, validate_duration};
use trued_model::operator::OperatorRole;
use clap::{Args, Subcommand};

/// Arguments of `trued token`.
#[derive(Debug, Args)]
pub struct TokenCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: TokenSubcommand,
}

/// Subcommands of `trued token`.
#[derive(Debug, Subcommand)]
pub enum TokenSubcommand {
    /// Create a token and print it. The token is shown only once and is not stored.
    Create {
        /// Token name. It identifies the holder in the audit log and cannot be reused.
        name: String,
        /// Role: viewer (read-only), operator (make changes) or admin (manage fleet membership and
        /// access).
        #[arg(long, value_name = "ROLE")]
        role: OperatorRole,
        /// Lifetime of the token. By default it is valid until revoked.
        #[arg(id = "length", long = "for", value_name = "DURATION", value_parser = validate_duration)]
        length: Option<String>,
        /// Write directly to this database, bypassing the API. Use this for the first token.
        #[arg(long, value_name = "URL")]
        database_url: Option<String>,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List tokens with their names, roles and last use. Never shows the secrets.
    List,
    /// Revoke a token immediately and end all of its browser sessions.
    Revoke {
        /// Token name.
        name: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Arguments of `trued audit`.
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Filter by actor: a token name, or local.
    #[arg(long, value_name = "NAME")]
    pub actor: Option<String>,
    /// Filter by action, such as goal.pause.
    #[arg(long, value_name = "WHAT")]
    pub action: Option<String>,
    /// Filter by the name of the changed repository, fileserver, goal or other object.
    #[arg(long, value_name = "NAME")]
    pub subject: Option<String>,
    /// Show only entries older than this ID.
    #[arg(long, value_name = "ID")]
    pub before: Option<i64>,
    /// Maximum number of entries, newest first.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=10_000), value_name = "N")]
    pub limit: u16,
}
