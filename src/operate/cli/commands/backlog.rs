//! `trued backlog`: lists open findings that need a repair and applies bulk actions to them.
//!
//! An action applies to a snapshot. The IDs that match the filter are read first and then
//! confirmed, so findings opened later are not affected.

mod attempts;
pub(super) mod timeline;

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::output::{self, counted, format_duration, format_number};
use crate::watch::WatchArgs;
use crate::{confirm, remedy};
use clap::{ArgGroup, Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use std::time::Duration;
use trued_api_types::operation::Operation;
use trued_api_types::operation::encoding::Json;
use trued_api_types::{
    BacklogQuery, BulkActionRequest, BulkActionResponse, BumpFindings, CancelFindings,
    ChangeResponse, GetFinding, ListBacklog, ListBacklogIds, RetryFindings,
};
use trued_db::report::rows::BacklogRow;
use trued_model::Timestamp;
use trued_model::finding::FindingState;
use trued_model::settings::value;
use trued_runtime::clock;

/// Findings per request. The API accepts ten times as many, but larger batches would show no
/// progress.
const BATCH_SIZE: usize = 2_000;
const PROGRESS_REDRAW_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = examples(&[
    "trued backlog --goal replicas-match --state stuck",
    "trued backlog --attempts --watch",
]))]
#[command(group = ArgGroup::new("findings")
    .args(["goal", "fileserver", "state", "limit"])
    .multiple(true)
    .conflicts_with_all(["attempts", "watch"]))]
#[command(mut_arg("watch", |watch| watch.requires("attempts")))]
pub struct BacklogArgs {
    /// Defaults to listing the backlog.
    #[command(subcommand)]
    pub subcommand: Option<BacklogSubcommand>,
    #[command(flatten)]
    pub filter: FindingFilterArgs,
    /// Maximum number of findings.
    #[arg(long, default_value_t = 100, value_name = "N")]
    pub limit: u32,
    /// List the queued and running attempts instead, with their workers and progress.
    #[arg(long)]
    pub attempts: bool,
    #[command(flatten)]
    pub watch: WatchArgs,
}

#[derive(Debug, Subcommand)]
pub enum BacklogSubcommand {
    /// Show a finding with its evidence, wait reason and attempt history.
    #[command(after_help = examples(&["trued backlog show 4711"]))]
    Show {
        /// Finding ID.
        id: i64,
    },
    /// Retry findings that are stuck, cancelled or backing off, and reset their attempt counters.
    #[command(after_help = examples(&[
        "trued backlog retry --state stuck --reason 'disk replaced'",
    ]))]
    Retry {
        #[command(flatten)]
        selection: FindingSelectionArgs,
    },
    /// Cancel the attempts of findings and temporarily block new ones.
    #[command(after_help = examples(&[
        "trued backlog cancel 4711 --for 1h --reason 'blocks other repairs'",
    ]))]
    Cancel {
        /// How long to block new attempts.
        #[arg(long = "for", default_value = "1h", value_parser = value::duration)]
        #[arg(value_name = "DURATION")]
        wait: Duration,
        #[command(flatten)]
        selection: FindingSelectionArgs,
    },
    /// Override the priority of findings.
    #[command(after_help = examples(&["trued backlog bump 4711 --reason 'a team is blocked'"]))]
    Bump {
        /// Priority from 0 to 999. Higher runs sooner.
        #[arg(long, default_value_t = 999, value_parser = clap::value_parser!(i32).range(0..=999))]
        #[arg(value_name = "N")]
        priority: i32,
        #[command(flatten)]
        selection: FindingSelectionArgs,
    },
}

/// Filter for findings. An omitted flag matches everything.
#[derive(Debug, Clone, Default, Args)]
pub struct FindingFilterArgs {
    /// Filter by goal.
    #[arg(long)]
    pub goal: Option<String>,
    /// Filter by fileserver.
    #[arg(long, value_name = "NAME")]
    pub fileserver: Option<String>,
    /// Filter by state: waiting, ready, running, held or stuck.
    #[arg(long)]
    pub state: Option<FindingState>,
}

/// Selects the findings that a backlog subcommand acts on.
#[derive(Debug, Clone, Default, Args)]
pub struct FindingSelectionArgs {
    /// Finding IDs. Defaults to all findings that currently match the filter.
    #[arg(value_name = "ID")]
    pub ids: Vec<i64>,
    #[command(flatten)]
    pub filter: FindingFilterArgs,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub change: ChangeArgs,
}

pub async fn run(global: &GlobalArgs, args: BacklogArgs) -> anyhow::Result<Exit> {
    match args.subcommand {
        None if args.attempts => attempts::list(global, &args.watch).await,
        None => list(global, &args.filter, args.limit).await,
        Some(BacklogSubcommand::Show { id }) => show(global, id).await,
        Some(BacklogSubcommand::Retry { selection }) => {
            let template = BulkActionRequest::default();
            apply_action(global, RetryFindings, "retry", selection, template).await
        }
        Some(BacklogSubcommand::Cancel { wait, selection }) => {
            let wait_ms = Some(wait.into());
            let template = BulkActionRequest { wait_ms, ..BulkActionRequest::default() };
            apply_action(global, CancelFindings, "cancel", selection, template).await
        }
        Some(BacklogSubcommand::Bump { priority, selection }) => {
            let priority = Some(priority);
            let template = BulkActionRequest { priority, ..BulkActionRequest::default() };
            apply_action(global, BumpFindings, "bump", selection, template).await
        }
    }
}

impl FindingFilterArgs {
    fn to_query(&self) -> BacklogQuery {
        BacklogQuery {
            goal: self.goal.clone(),
            fileserver: self.fileserver.clone(),
            state: self.state.map(|state| state.to_string()),
            ..BacklogQuery::default()
        }
    }

    /// Describes the filter for the audit log, as `goal=NAME state=stuck`. Empty without a filter.
    fn describe(&self) -> String {
        let terms = [
            self.goal.as_ref().map(|goal| format!("goal={goal}")),
            self.fileserver.as_ref().map(|name| format!("fileserver={name}")),
            self.state.map(|state| format!("state={state}")),
        ];
        terms.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }

    const fn is_empty(&self) -> bool {
        self.goal.is_none() && self.fileserver.is_none() && self.state.is_none()
    }
}

async fn list(global: &GlobalArgs, filter: &FindingFilterArgs, limit: u32) -> anyhow::Result<Exit> {
    let query = BacklogQuery { limit: Some(limit.into()), ..filter.to_query() };
    let list = ApiClient::new(global)?.call_with(ListBacklog, &query).await?;
    let now = clock::now();
    output::print_value(global.output, &list, || {
        let columns = ["ID", "GOAL", "SUBJECT", "REPAIR", "STATE", "PRIO", "AGE", "WAITING FOR"];
        output::table(&columns, list.findings.iter().map(|row| table_row(row, now)))
    })?;

    if list.more {
        eprintln!("more findings exist; raise --limit to show them");
    }
    if list.findings.is_empty() {
        let empty_message = if filter.is_empty() {
            "the backlog is empty"
        } else {
            "no finding in the backlog matches the filter"
        };
        eprintln!("{}", list.note.as_deref().unwrap_or(empty_message));
    } else if let Some(note) = &list.note {
        eprintln!("{note}");
    }
    Ok(Exit::Done)
}

async fn show(global: &GlobalArgs, id: i64) -> anyhow::Result<Exit> {
    let finding = ApiClient::new(global)?.call(GetFinding::new(id)).await?;
    output::print_value(global.output, &finding, || timeline::render(&finding))?;
    Ok(Exit::Done)
}

/// Applies an action to exactly the selected findings.
async fn apply_action<O>(
    global: &GlobalArgs,
    operation: O,
    action: &str,
    selection: FindingSelectionArgs,
    template: BulkActionRequest,
) -> anyhow::Result<Exit>
where
    O: Operation<Encoding = Json, Request = BulkActionRequest, Response = BulkActionResponse>
        + Copy,
{
    let client = ApiClient::new(global)?;
    let reason = selection.change.required_reason(action)?;
    let filter = &selection.filter;
    if selection.ids.is_empty() && filter.is_empty() {
        return Err(CliError::usage(format!(
            "select the findings to {action} by ID, or with --goal, --fileserver or --state"
        ))
        .into());
    }
    let has_ids = !selection.ids.is_empty();
    let ids = if has_ids { selection.ids.clone() } else { matching_ids(&client, filter).await? };
    if let [id] = selection.ids[..] {
        // A bulk action skips unknown IDs, but a single one is a typing error.
        client.call(GetFinding::new(id)).await?;
    }

    if selection.change.dry_run || ids.is_empty() {
        let message = format!("{}; nothing was changed", format_match_count(ids.len()));
        let changed = ChangeResponse { message, changed: false };
        return output::print_change(global.output, &changed);
    }
    let names_one_finding = selection.ids.len() == 1;
    if !selection.yes && !names_one_finding {
        confirm_by_count(action, ids.len())?;
    }

    let template = BulkActionRequest { reason, filter: filter.describe(), ..template };
    let updated = send_in_batches(&client, operation, action, &ids, &template).await?;
    let message = describe_result(action, updated, ids.len());
    let changed = ChangeResponse { message, changed: updated > 0 };
    output::print_change(global.output, &changed)
}

/// Sends `template` for each batch of `ids`, and returns the number of updated findings.
async fn send_in_batches<O>(
    client: &ApiClient,
    operation: O,
    action: &str,
    ids: &[i64],
    template: &BulkActionRequest,
) -> anyhow::Result<u64>
where
    O: Operation<Encoding = Json, Request = BulkActionRequest, Response = BulkActionResponse>
        + Copy,
{
    let progress = progress_bar(action, ids.len());
    let mut updated = 0;
    for batch in ids.chunks(BATCH_SIZE) {
        let request = BulkActionRequest { ids: batch.to_vec(), ..template.clone() };
        let result = client.call_with(operation, &request).await;
        if result.is_err() && updated > 0 {
            progress.finish_and_clear();
            eprintln!(
                "{action}: failed after updating {}; run the command again for the rest",
                counted(updated, "finding")
            );
        }
        updated += result?.moved;
        progress.inc(batch.len() as u64);
    }
    progress.finish_and_clear();
    Ok(updated)
}

fn describe_result(action: &str, updated: u64, selected: usize) -> String {
    if updated == selected as u64 {
        return format!("{action}: {}", counted(updated, "finding"));
    }
    let updated = format_number(i64::try_from(updated).unwrap_or(i64::MAX));
    let selected = format_number(i64::try_from(selected).unwrap_or(i64::MAX));
    format!(
        "{action}: {updated} of {selected} findings; the others were not in an applicable state"
    )
}

/// Returns the IDs of all findings that currently match the filter.
async fn matching_ids(client: &ApiClient, filter: &FindingFilterArgs) -> anyhow::Result<Vec<i64>> {
    let mut ids = Vec::new();
    let mut after = 0;
    loop {
        let query = BacklogQuery { after: Some(after.to_string()), ..filter.to_query() };
        let page = client.call_with(ListBacklogIds, &query).await?;
        ids.extend(page.ids);
        let Some(next) = page.next else { return Ok(ids) };
        after = next;
    }
}

/// Creates a progress bar, which is drawn only on a terminal.
fn progress_bar(action: &str, count: usize) -> ProgressBar {
    let bar = ProgressBar::new(count as u64).with_prefix(action.to_owned());
    if let Ok(style) =
        ProgressStyle::with_template("{prefix} {bar:24} {human_pos} of {human_len}, {eta} left")
    {
        bar.set_style(style);
    }
    bar.enable_steady_tick(PROGRESS_REDRAW_INTERVAL);
    bar
}

/// Formats `1 finding matches` or `2 findings match`.
fn format_match_count(count: usize) -> String {
    format!("{} match{}", counted(count, "finding"), if count == 1 { "es" } else { "" })
}

/// Prompts the user to confirm by typing the number of findings.
fn confirm_by_count(action: &str, count: usize) -> Result<(), CliError> {
    let matches = format_match_count(count);
    match confirm::ask(&format!("{matches}. Type {count} to {action} them: ")) {
        Some(typed) if typed == count.to_string() => Ok(()),
        Some(_) => Err(CliError::usage("not confirmed; nothing was changed")),
        None => Err(CliError::usage(format!("{matches}; pass --yes to confirm"))),
    }
}

fn table_row(row: &BacklogRow, now: Timestamp) -> Vec<String> {
    vec![
        row.id.to_string(),
        row.goal.clone(),
        row.subject_name(),
        row.repair.clone().unwrap_or_default(),
        row.state.to_string(),
        row.priority.to_string(),
        format_duration(now.since(row.opened_at)),
        remedy::status_with_hint(row),
    ]
}
