//! Arguments of `trued webhook`.

use clap::{Args, Subcommand};

/// Arguments of `trued webhook`.
#[derive(Debug, Args)]
pub struct WebhookCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: WebhookSubcommand,
}

/// Subcommands of `trued webhook`.
#[derive(Debug, Subcommand)]
pub enum WebhookSubcommand {
    /// Stop recording push events for a webhook, and discard its undelivered ones.
    ///
    /// First remove the webhook from the configuration of every controller.
    Unsubscribe {
        /// Name of the webhook's former section in the configuration.
        name: String,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Show the change without applying it.
        #[arg(long)]
        dry_run: bool,
    },
}
