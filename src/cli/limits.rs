//! `trued limits`: shows effective limits and their sources, and overrides them at run time.

use super::args::{GlobalArgs, LimitSubcommand, LimitsCommand};
use super::client::ApiClient;
use super::failure::{CliError, Exit};
use super::output::{self, format_duration};
use trued_api_types::{ChangeResponse, LimitDetails, LimitList, SetLimitRequest};
use trued_model::Timestamp;
use trued_runtime::clock;

/// Runs `trued limits`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: LimitsCommand) -> anyhow::Result<Exit> {
    let (name, value, change) = match args.verb.unwrap_or(LimitSubcommand::Show) {
        LimitSubcommand::Show => return show(global).await,
        LimitSubcommand::Set { name, value, change } => (name, Some(value), change),
        LimitSubcommand::Unset { name, change } => (name, None, change),
    };
    let reason = change
        .reason
        .ok_or_else(|| CliError::missing_reason("changing a limit requires --reason"))?;
    let args = SetLimitRequest { value, reason, dry_run: change.dry_run };
    let changed: ChangeResponse = ApiClient::new(global)?.put(&["limits", &name], &args).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

async fn show(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let list: LimitList = ApiClient::new(global)?.get(&["limits"], &[]).await?;
    let now = clock::now();
    output::print_value(global.output, &list, || {
        let columns = ["LIMIT", "VALUE", "OWNER", "CONFIGURED", "ALLOWED", "OVERRIDE"];
        output::table(&columns, list.limits.iter().map(|row| table_row(row, now)))
    })?;
    Ok(Exit::Done)
}

fn table_row(row: &LimitDetails, now: Timestamp) -> Vec<String> {
    let actor = row.actor.as_deref().unwrap_or_default();
    let reason = row.reason.as_deref().unwrap_or_default();
    let set = row.at.map_or(String::new(), |at| {
        format!("{} ago by {actor}: {reason}", format_duration(now - at))
    });
    vec![
        row.name.clone(),
        format_value(row, row.value),
        row.owner.to_string(),
        format_value(row, row.configured),
        row.allowed.clone(),
        set,
    ]
}

/// Formats a limit, using size units for byte rates.
fn format_value(row: &LimitDetails, value: i64) -> String {
    match value {
        0 => "no limit".to_owned(),
        rate if row.name.ends_with(".bytes_per_second") => output::size(rate),
        number => number.to_string(),
    }
}
