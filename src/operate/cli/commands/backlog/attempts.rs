//! `trued backlog --attempts`: lists and watches queued and running attempts.

use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::output::{self, format_duration, format_rounded_size};
use crate::watch::{WatchArgs, watch};
use trued_api_types::{AttemptList, AttemptQuery, ListAttempts};
use trued_db::report::rows::LiveAttemptRow;
use trued_model::Timestamp;

pub(super) async fn list(global: &GlobalArgs, args: &WatchArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let query = AttemptQuery::default();
    let fetch = async || client.call_with(ListAttempts, &query).await;
    if args.watch {
        return watch(global, args, fetch, attempts_table).await;
    }
    let list = fetch().await?;
    output::print_value(global.output, &list, || attempts_table(&list))?;
    Ok(Exit::Done)
}

fn attempts_table(list: &AttemptList) -> String {
    if list.attempts.is_empty() {
        return "no queued or running attempts".to_owned();
    }

    let columns = [
        "FINDING",
        "ATTEMPT",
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
    if list.more {
        text.push_str("\nmore attempts are not shown");
    }
    text
}

fn table_row(row: &LiveAttemptRow, now: Timestamp) -> Vec<String> {
    let or_dash = |name: &Option<String>| name.clone().unwrap_or_else(|| "-".to_owned());
    let overdue = row.lease_until.is_some_and(|until| until < now);
    vec![
        row.finding_id.to_string(),
        row.id.to_string(),
        row.repair.clone(),
        row.repository.clone().unwrap_or_else(|| row.subject.clone()),
        or_dash(&row.source),
        or_dash(&row.destination),
        if overdue { "overdue".to_owned() } else { row.state.to_string() },
        format_duration(now.since(row.started_at.unwrap_or(row.queued_at))),
        row.bytes.nonzero().map_or_else(|| "-".to_owned(), format_rounded_size),
        or_dash(&row.worker),
        row.progress.clone().unwrap_or_default(),
    ]
}
