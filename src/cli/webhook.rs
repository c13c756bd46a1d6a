//! `trued webhook`: ends subscriptions to push events.

use super::args::{GlobalArgs, WebhookCommand, WebhookSubcommand};
use super::client::ApiClient;
use super::failure::Exit;
use super::output;
use trued_api_types::{ChangeResponse, UnsubscribeWebhookRequest};

/// Runs `trued webhook`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: WebhookCommand) -> anyhow::Result<Exit> {
    let WebhookSubcommand::Unsubscribe { name, reason, dry_run } = args.verb;
    let request = UnsubscribeWebhookRequest { name, reason, dry_run };
    let response: ChangeResponse =
        ApiClient::new(global)?.post(&["webhooks", "unsubscribe"], &request).await?;
    output::print_value(global.output, &response, || response.message.clone())?;
    Ok(Exit::Done)
}
