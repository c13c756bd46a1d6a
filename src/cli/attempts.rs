//! `trued attempts`: lists, watches and cancels queued and running attempts.

use super::args::{AttemptSubcommand, AttemptsArgs, ChangeArgs, GlobalArgs};
use super::client::ApiClient;
use super::failure::{CliError, Exit};
use super::output::{self, format_duration, size};
use super::watch::watch;
use trued_api_types::{AttemptList, CancelAttemptRequest, ChangeResponse, LiveAttemptRow};
use trued_model::Timestamp;

/// Runs `trued attempts`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: AttemptsArgs) -> anyhow::Result<Exit> {
    if let Some(AttemptSubcommand::Cancel { id, change }) = args.verb {
        return cancel(global, id, change).await;
    }
    let client = ApiClient::new(global)?;
    let fetch = async || client.get::<AttemptList>(&["attempts"], &[]).await;
    if args.watch.watch {
        return watch(global, &args.watch, fetch, attempts_table).await;
    }
    let list = fetch().await?;
    output::print_value(global.output, &list, || attempts_table(&list))?;
    Ok(Exit::Done)
}

async fn cancel(global: &GlobalArgs, id: i64, change: ChangeArgs) -> anyhow::Result<Exit> {
    let reason = change
        .reason
        .ok_or_else(|| CliError::missing_reason("cancelling an attempt requires --reason"))?;
    let request = CancelAttemptRequest { reason, dry_run: change.dry_run };
    let path = ["attempts", &id.to_string(), "cancel"];
    let changed: ChangeResponse = ApiClient::new(global)?.post(&path, &request).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

fn attempts_table(list: &AttemptList) -> String {
    let columns = [
        "ID",
        "REPAIR",
        "SUBJECT",
        "SOURCE",
        "DESTINATION",
        "STATE",
        "AGE",
        "SIZE",
        "WORKER",
        "PROGRESS",
    ];
    let mut text =
        output::table(&columns, list.attempts.iter().map(|row| table_row(row, list.now)));
    if list.attempts.is_empty() {
        "no queued or running attempts".clone_into(&mut text);
    } else if list.more {
        text.push_str("\nmore attempts are not shown");
    }
    text
}

fn table_row(row: &LiveAttemptRow, now: Timestamp) -> Vec<String> {
    let or_dash = |name: &Option<String>| name.clone().unwrap_or_else(|| "-".to_owned());
    let overdue = row.lease_until.is_some_and(|until| until < now);
    vec![
        row.id.to_string(),
        row.repair.clone(),
        row.repository.clone().unwrap_or_else(|| row.subject.clone()),
        or_dash(&row.source),
        or_dash(&row.destination),
        if overdue { "overdue".to_owned() } else { row.state.clone() },
        format_duration(now - row.started_at.unwrap_or(row.queued_at)),
        if row.bytes > 0 { size(row.bytes) } else { "-".to_owned() },
        or_dash(&row.worker),
        row.progress.clone().unwrap_or_default(),
    ]
}
