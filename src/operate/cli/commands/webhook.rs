//! `trued webhook`: ends subscriptions to events.

use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::help::examples;
use crate::output;
use clap::{Args, Subcommand};
use trued_api_types::{UnsubscribeWebhook, UnsubscribeWebhookRequest};

#[derive(Debug, Args)]
pub struct WebhookCommand {
    #[command(subcommand)]
    pub subcommand: WebhookSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum WebhookSubcommand {
    /// Stop recording events for a webhook, and discard its undelivered ones.
    ///
    /// First remove the webhook from the configuration of every controller.
    #[command(after_help = examples(&["trued webhook unsubscribe ci --reason 'CI was retired'"]))]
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

pub async fn run(global: &GlobalArgs, args: WebhookCommand) -> anyhow::Result<Exit> {
    let WebhookSubcommand::Unsubscribe { name, reason, dry_run } = args.subcommand;
    let request = UnsubscribeWebhookRequest { name, reason, dry_run };
    let response = ApiClient::new(global)?.call_with(UnsubscribeWebhook, &request).await?;
    output::print_change(global.output, &response)
}
