//! `trued quota`: lists quotas and overrides them for a limited time.

use super::args::{AccountArgs, ChangeArgs, GlobalArgs, QuotaCommand, QuotaSubcommand};
use super::client::ApiClient;
use super::failure::Exit;
use super::output;
use trued_api_types::{ChangeResponse, QuotaList, SetQuotaRequest, UnsetQuotaRequest};
use trued_model::traffic::QuotaShares;

/// Runs `trued quota`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: QuotaCommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let changed: ChangeResponse = match args.verb {
        QuotaSubcommand::List => {
            let list: QuotaList = client.get(&["quotas"], &[]).await?;
            output::print_value(global.output, &list, || format_list(&list))?;
            return Ok(Exit::Done);
        }
        QuotaSubcommand::Set { account, percent, for_ms, reason, dry_run } => {
            let AccountArgs { dimension, name } = account;
            let request = SetQuotaRequest { dimension, name, percent, for_ms, reason, dry_run };
            client.post(&["quotas", "set"], &request).await?
        }
        QuotaSubcommand::Unset { account, change: ChangeArgs { reason, dry_run } } => {
            let AccountArgs { dimension, name } = account;
            let request = UnsetQuotaRequest { dimension, name, reason, dry_run };
            client.post(&["quotas", "unset"], &request).await?
        }
    };
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

fn format_list(list: &QuotaList) -> String {
    let QuotaShares { user, address, anonymous, repository } = list.defaults;
    let rows = list.overrides.iter().map(|entry| {
        vec![
            entry.dimension.to_string(),
            entry.name.clone(),
            format!("{}%", entry.percent),
            output::format_deadline(entry.expires_at, list.now),
            entry.set_by.clone(),
            entry.reason.clone(),
        ]
    });
    let overrides = if list.overrides.is_empty() {
        "no overrides".to_owned()
    } else {
        output::table(&["KIND", "NAME", "QUOTA", "EXPIRES", "SET BY", "REASON"], rows)
    };
    format!(
        "default shares of each fileserver: user {user}%, address {address}%, repository \
         {repository}%, all anonymous clients {anonymous}%\n\n{overrides}"
    )
}
