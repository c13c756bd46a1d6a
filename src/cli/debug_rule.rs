//! `trued debug-rule`: logs, delays or fails a share of reads for a limited time.

use super::args::{ChangeArgs, DebugRuleCommand, DebugRuleSubcommand, GlobalArgs};
use super::client::ApiClient;
use super::failure::Exit;
use super::output;
use trued_api_types::{AddDebugRuleRequest, ChangeResponse, DebugRuleList, RemoveDebugRuleRequest};
use trued_model::debug_rule::DebugRuleDefinition;

/// Runs `trued debug-rule`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: DebugRuleCommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let changed: ChangeResponse = match args.verb {
        DebugRuleSubcommand::List => {
            let list: DebugRuleList = client.get(&["debug-rules"], &[]).await?;
            output::print_value(global.output, &list, || format_list(&list))?;
            return Ok(Exit::Done);
        }
        DebugRuleSubcommand::Add(add) => {
            let request = AddDebugRuleRequest {
                definition: DebugRuleDefinition {
                    action: add.action,
                    delay_ms: add.delay,
                    percent: add.percent,
                    repository: add.repository,
                    user: add.user,
                    fileserver: add.fileserver,
                    kind: add.kind,
                },
                for_ms: add.for_ms,
                reason: add.reason,
                dry_run: add.dry_run,
            };
            client.post(&["debug-rules", "add"], &request).await?
        }
        DebugRuleSubcommand::Remove { id, change: ChangeArgs { reason, dry_run } } => {
            let request = RemoveDebugRuleRequest { id, reason, dry_run };
            client.post(&["debug-rules", "remove"], &request).await?
        }
    };
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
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
