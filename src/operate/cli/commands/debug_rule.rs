//! `trued debug-rule`: logs, delays or fails a share of reads for a limited time.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::help::examples;
use crate::output;
use clap::{Args, Subcommand};
use std::time::Duration;
use trued_api_types::{
    AddDebugRule, AddDebugRuleRequest, ChangeResponse, DebugRuleList, ListDebugRules,
    RemoveDebugRule, RemoveDebugRuleRequest,
};
use trued_model::Millis;
use trued_model::debug_rule::{DebugAction, DebugRuleDefinition, ReadKind};
use trued_model::settings::value;

#[derive(Debug, Args)]
pub struct DebugRuleCommand {
    #[command(subcommand)]
    pub subcommand: DebugRuleSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum DebugRuleSubcommand {
    /// List the current debug rules.
    #[command(after_help = examples(&["trued debug-rule list"]))]
    List,
    /// Log, delay or fail a share of reads for a limited time.
    ///
    /// A read must match all conditions given. Routers apply the rule within seconds. Injected
    /// delays and failures do not count against a fileserver or replica. Pushes are not affected.
    #[command(after_help = examples(&[
        "trued debug-rule add log 100 --user ci --for 10m --reason 'slow clones'",
        "trued debug-rule add fail 5 --fileserver fs-2 --for 5m --reason drill",
    ]))]
    Add(AddDebugRuleArgs),
    /// Remove a debug rule before it expires.
    #[command(after_help = examples(&["trued debug-rule remove 1 --reason 'cause found'"]))]
    Remove {
        /// The rule's ID.
        id: i64,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

#[derive(Debug, Args)]
pub struct AddDebugRuleArgs {
    /// What routers do with the selected reads: log, delay or fail.
    pub action: DebugAction,
    /// Share of the matching reads to select, in percent.
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    pub percent: u8,
    /// Length of the delay, such as 500ms. At most 1m.
    #[arg(long, value_name = "DURATION", value_parser = value::duration)]
    pub delay: Option<Duration>,
    /// Match only reads of this repository.
    #[arg(long, value_name = "NAME")]
    pub repository: Option<String>,
    /// Match only reads by this user. The user anonymous is all clients without credentials.
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,
    /// Match only requests to this fileserver. A failed read continues on another replica.
    #[arg(long, value_name = "NAME")]
    pub fileserver: Option<String>,
    /// Match only reads of this kind: list, fetch, archive or content.
    #[arg(long, value_name = "KIND")]
    pub kind: Option<ReadKind>,
    /// Time until the rule expires, such as 10m. At most 1h.
    #[arg(long = "for", value_name = "DURATION", value_parser = value::duration)]
    pub length: Duration,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT")]
    pub reason: String,
    /// Show the change without applying it.
    #[arg(long)]
    pub dry_run: bool,
}

pub async fn run(global: &GlobalArgs, args: DebugRuleCommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let changed: ChangeResponse = match args.subcommand {
        DebugRuleSubcommand::List => {
            let list = client.call(ListDebugRules).await?;
            output::print_value(global.output, &list, || format_list(&list))?;
            return Ok(Exit::Done);
        }
        DebugRuleSubcommand::Add(add) => {
            let request = AddDebugRuleRequest {
                definition: DebugRuleDefinition {
                    action: add.action,
                    delay_ms: add.delay.map(Millis::from),
                    percent: add.percent,
                    repository: add.repository,
                    user: add.user,
                    fileserver: add.fileserver,
                    kind: add.kind,
                },
                for_ms: add.length.into(),
                reason: add.reason,
                dry_run: add.dry_run,
            };
            client.call_with(AddDebugRule, &request).await?
        }
        DebugRuleSubcommand::Remove { id, change: ChangeArgs { reason, dry_run } } => {
            let request = RemoveDebugRuleRequest { id, reason, dry_run };
            client.call_with(RemoveDebugRule, &request).await?
        }
    };
    output::print_change(global.output, &changed)
}

fn format_list(list: &DebugRuleList) -> String {
    if list.rules.is_empty() {
        return "no debug rules".to_owned();
    }
    let rows = list.rules.iter().map(|rule| {
        vec![
            rule.id.to_string(),
            rule.definition.to_string(),
            output::format_deadline(rule.expires_at, list.now),
            rule.set_by.clone(),
            rule.reason.clone(),
        ]
    });
    output::table(&["ID", "RULE", "EXPIRES", "SET BY", "REASON"], rows)
}
