//! `trued health`: mutes and unmutes health codes and unmet goals.

use super::args::{GlobalArgs, HealthCommand, HealthSubcommand};
use super::client::ApiClient;
use super::failure::Exit;
use super::output;
use crate::goal::parse_end;
use trued_api_types::{ChangeRequest, ChangeResponse, MuteRequest};

/// Runs `trued health`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: HealthCommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let changed: ChangeResponse = match args.verb {
        HealthSubcommand::Mute { code, until, length, reason, dry_run } => {
            let (until, for_ms) = parse_end(until.as_deref(), length.as_deref())?;
            client
                .post(&["health", &code, "mute"], &MuteRequest { until, for_ms, reason, dry_run })
                .await?
        }
        HealthSubcommand::Unmute { code, change } => {
            let args = ChangeRequest { reason: change.reason, dry_run: change.dry_run };
            client.post(&["health", &code, "unmute"], &args).await?
        }
    };
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}
