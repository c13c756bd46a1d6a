//! `trued repo route` and `route-override`: explain the routing rules, and issue overrides.

use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::help::examples;
use crate::output;
use clap::Subcommand;
use std::time::Duration;
use trued_api_types::{
    ExplainRoute, ExplainRouteQuery, IssueRouteOverride, RouteExplanation, RouteOverrideRequest,
};
use trued_model::settings::value;

#[derive(Debug, Subcommand)]
pub enum RouteSubcommand {
    /// Show how the routing rules choose among the replicas of a repository.
    #[command(after_help = examples(&["trued repo route team/site --user ci"]))]
    Route {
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
    #[command(after_help = examples(&[
        "trued repo route-override team/site fs-07 --for 1h --reason 'slow clones'",
    ]))]
    RouteOverride {
        /// The repository's name or ID.
        name: String,
        /// A fileserver with an in-sync replica.
        fileserver: String,
        /// Lifetime of the token, such as 30m. At most 1d.
        #[arg(long = "for", value_name = "DURATION", value_parser = value::duration)]
        length: Duration,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Validate the request without issuing a token.
        #[arg(long)]
        dry_run: bool,
    },
}

pub async fn run(global: &GlobalArgs, command: RouteSubcommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    match command {
        RouteSubcommand::Route { name, user } => {
            let query = ExplainRouteQuery { repository: name, user };
            let explained = client.call_with(ExplainRoute, &query).await?;
            output::print_value(global.output, &explained, || format_explanation(&explained))?;
        }
        RouteSubcommand::RouteOverride { name, fileserver, length, reason, dry_run } => {
            let request = RouteOverrideRequest {
                repository: name,
                fileserver,
                for_ms: length.into(),
                reason,
                dry_run,
            };
            let issued = client.call_with(IssueRouteOverride, &request).await?;
            // Only the token is printed, so that a shell can capture it.
            let text = issued.token.as_ref().unwrap_or(&issued.message);
            output::print_value(global.output, &issued, || text.clone())?;
        }
    }
    Ok(Exit::Done)
}

fn format_explanation(explained: &RouteExplanation) -> String {
    let RouteExplanation { repository, user, replicas, steps, order } = explained;
    let tiers: Vec<_> = order.iter().map(|tier| tier.join(" or ")).collect();
    format!(
        "{repository}, read by {user}\nin-sync replicas: {}\n\n{}\n\nmost likely order: {}",
        or_placeholder(replicas.join(", "), "none"),
        or_placeholder(steps.join("\n"), "no rule applies"),
        or_placeholder(tiers.join(", then "), "no replica; reads fail"),
    )
}

fn or_placeholder(text: String, placeholder: &str) -> String {
    if text.is_empty() { placeholder.to_owned() } else { text }
}
