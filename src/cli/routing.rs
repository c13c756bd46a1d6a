//! `trued route`: shows, sets and explains the routing rules, and issues overrides.

use super::args::{GlobalArgs, RouteCommand, RouteSubcommand};
use super::client::ApiClient;
use super::failure::{CliError, Exit};
use super::output;
use std::io::Read as _;
use std::path::Path;
use trued_api_types::{
    ChangeResponse, RouteExplanation, RouteOverrideRequest, RouteOverrideResponse, RoutingRules,
    SetRoutingRulesRequest,
};
use trued_model::routing_rules::MAX_RULES_BYTES;

/// Runs `trued route`.
///
/// # Errors
/// Fails if the file is unreadable, or if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: RouteCommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    match args.verb {
        RouteSubcommand::Show => {
            let stored: RoutingRules = client.get(&["routing", "rules"], &[]).await?;
            // The output is always a valid rule file.
            output::print_value(global.output, &stored, || match stored.rules.trim_end() {
                "" => "# no routing rules".to_owned(),
                rules => rules.to_owned(),
            })?;
        }
        RouteSubcommand::Set { file, reason, dry_run } => {
            let request = SetRoutingRulesRequest { rules: read_rules(&file)?, reason, dry_run };
            let changed: ChangeResponse = client.put(&["routing", "rules"], &request).await?;
            output::print_value(global.output, &changed, || changed.message.clone())?;
        }
        RouteSubcommand::Explain { name, user } => {
            let mut query = vec![("repository", name)];
            query.extend(user.map(|user| ("user", user)));
            let explained: RouteExplanation = client.get(&["routing", "explain"], &query).await?;
            output::print_value(global.output, &explained, || format_explanation(&explained))?;
        }
        RouteSubcommand::Override { name, fileserver, for_ms, reason, dry_run } => {
            let request =
                RouteOverrideRequest { repository: name, fileserver, for_ms, reason, dry_run };
            let issued: RouteOverrideResponse =
                client.post(&["routing", "overrides"], &request).await?;
            // Only the token is printed, so that a shell can capture it.
            let text = issued.token.as_ref().unwrap_or(&issued.message);
            output::print_value(global.output, &issued, || text.clone())?;
        }
    }
    Ok(Exit::Done)
}

/// Reads at most one byte more than the limit, which is enough for the API to reject the file.
fn read_rules(path: &Path) -> Result<String, CliError> {
    let mut text = String::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_RULES_BYTES as u64 + 1).read_to_string(&mut text))
        .map_err(|error| CliError::usage(format!("cannot read {}: {error}", path.display())))?;
    Ok(text)
}

fn format_explanation(explained: &RouteExplanation) -> String {
    let RouteExplanation { repository, user, replicas, steps, order } = explained;
    let or = |text: String, empty: &str| if text.is_empty() { empty.to_owned() } else { text };
    let tiers: Vec<_> = order.iter().map(|tier| tier.join(" or ")).collect();
    format!(
        "{repository}, read by {user}\nin-sync replicas: {}\n\n{}\n\nmost likely order: {}",
        or(replicas.join(", "), "none"),
        or(steps.join("\n"), "no rule applies"),
        or(tiers.join(", then "), "no replica; reads fail"),
    )
}
