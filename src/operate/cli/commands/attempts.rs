//! `trued attempts`: lists, watches and cancels queued and running attempts.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::output::{self, format_duration, format_rounded_size};
use crate::watch::{WatchArgs, watch};
use clap::{Args, Subcommand};
use trued_api_types::{
    AttemptList, AttemptQuery, CancelAttempt, CancelAttemptRequest, ListAttempts,
};
use trued_model::Timestamp;
use trued_model::report::LiveAttemptRow;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = examples(&["trued attempts --watch"]))]
pub struct AttemptsArgs {
    /// Defaults to listing attempts.
    #[command(subcommand)]
    pub subcommand: Option<AttemptSubcommand>,
    #[command(flatten)]
    pub watch: WatchArgs,
}

#[derive(Debug, Subcommand)]
pub enum AttemptSubcommand {
    /// Cancel an attempt. Its finding is deferred for one minute.
    #[command(after_help = examples(&["trued attempts cancel 815 --reason 'hung'"]))]
    Cancel {
        /// Attempt ID.
        id: i64,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

pub async fn run(global: &GlobalArgs, args: AttemptsArgs) -> anyhow::Result<Exit> {
    if let Some(AttemptSubcommand::Cancel { id, change }) = args.subcommand {
        return cancel(global, id, change).await;
    }

    let client = ApiClient::new(global)?;
    let query = AttemptQuery::default();
    let fetch = async || client.call_with(ListAttempts, &query).await;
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
    let changed = ApiClient::new(global)?.call_with(CancelAttempt::new(id), &request).await?;
    output::print_change(global.output, &changed)
}

fn attempts_table(list: &AttemptList) -> String {
    if list.attempts.is_empty() {
        return "no queued or running attempts".to_owned();
    }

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
    if list.more {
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
        if overdue { "overdue".to_owned() } else { row.state.to_string() },
        format_duration(now.since(row.started_at.unwrap_or(row.queued_at))),
        row.bytes.nonzero().map_or_else(|| "-".to_owned(), format_rounded_size),
        or_dash(&row.worker),
        row.progress.clone().unwrap_or_default(),
    ]
}
