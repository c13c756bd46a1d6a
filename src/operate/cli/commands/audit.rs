//! `trued audit`: shows the audit log.

use crate::args::GlobalArgs;
use crate::client::{ApiClient, pages};
use crate::failure::Exit;
use crate::help::examples;
use crate::output::{self, format_timestamp};
use clap::Args;
use trued_api_types::{AuditList, AuditLogEntry, AuditQuery, ListAuditLog};
use trued_model::Timestamp;

#[derive(Debug, Args)]
#[command(after_help = examples(&["trued audit --actor ann --limit 100"]))]
pub struct AuditArgs {
    /// Filter by actor: a token name, or local.
    #[arg(long, value_name = "NAME")]
    pub actor: Option<String>,
    /// Filter by action, such as exception.add.
    #[arg(long, value_name = "ACTION")]
    pub action: Option<String>,
    /// Filter by the name of the changed repository, fileserver, goal or other object.
    #[arg(long, value_name = "NAME")]
    pub subject: Option<String>,
    /// Show only entries older than this ID.
    #[arg(long, value_name = "ID")]
    pub before: Option<i64>,
    /// Maximum number of entries, newest first.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    #[arg(value_name = "N")]
    pub limit: u16,
}

pub async fn run(global: &GlobalArgs, args: AuditArgs) -> anyhow::Result<Exit> {
    let client = &ApiClient::new(global)?;
    let fetch = |before: Option<i64>, wanted: i64| {
        let query = AuditQuery {
            actor: args.actor.clone().unwrap_or_default(),
            action: args.action.clone().unwrap_or_default(),
            subject: args.subject.clone().unwrap_or_default(),
            before: before.or(args.before),
            limit: Some(wanted),
        };
        async move { client.call_with(ListAuditLog, &query).await }
    };
    let all: AuditList = pages::collect(usize::from(args.limit), fetch).await?;

    output::print_value(global.output, &all, || {
        let columns = ["ID", "TIME", "ACTOR", "ACTION", "SUBJECT", "REASON"];
        output::table(&columns, all.changes.iter().map(|row| table_row(row, all.now)))
    })?;
    if let Some(next) = all.next {
        eprintln!("use --before {next} to show older entries");
    }
    Ok(Exit::Done)
}

fn table_row(row: &AuditLogEntry, now: Timestamp) -> Vec<String> {
    let reason = row.reason.clone().unwrap_or_else(|| "-".to_owned());
    vec![
        row.id.to_string(),
        format_timestamp(row.at, now),
        row.actor.clone(),
        row.action.clone(),
        row.subject.clone(),
        reason,
    ]
}
