//! `trued backlog`: lists open findings that need a repair and applies bulk actions to them.
//!
//! An action applies to a snapshot. The IDs that match the filter are read first and then
//! confirmed, so findings opened later are not affected.

use super::args::{
    BacklogArgs, BacklogSubcommand, FindingFilterArgs, FindingSelectionArgs, GlobalArgs,
};
use super::client::ApiClient;
use super::failure::{CliError, Exit};
use super::output::{self, counted, format_duration, format_number};
use super::remedy;
use indicatif::{ProgressBar, ProgressStyle};
use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;
use trued_api_types::{
    BacklogIds, BacklogList, BacklogRow, BulkActionRequest, BulkActionResponse, ChangeResponse,
    FindingDetails,
};
use trued_config::value;
use trued_model::Timestamp;
use trued_runtime::clock;

/// Findings per request. The API accepts ten times as many, but larger batches would show no
/// progress.
const BATCH_SIZE: usize = 2_000;

/// Runs `trued backlog`.
///
/// # Errors
/// Fails if the API is unreachable.
pub async fn run(global: &GlobalArgs, args: BacklogArgs) -> anyhow::Result<Exit> {
    match args.verb {
        None => list(global, &args.filter, args.limit).await,
        Some(BacklogSubcommand::Show { id }) => show(global, id).await,
        Some(BacklogSubcommand::Retry { selection }) => {
            apply_action(global, "retry", selection, BulkActionRequest::default()).await
        }
        Some(BacklogSubcommand::Cancel { wait, selection }) => {
            let wait_ms = Some(value::duration(&wait).map_err(CliError::usage)?);
            apply_action(
                global,
                "cancel",
                selection,
                BulkActionRequest { wait_ms, ..BulkActionRequest::default() },
            )
            .await
        }
        Some(BacklogSubcommand::Bump { priority, selection }) => {
            apply_action(
                global,
                "bump",
                selection,
                BulkActionRequest { priority: Some(priority), ..BulkActionRequest::default() },
            )
            .await
        }
    }
}

fn filter_query(filter: &FindingFilterArgs) -> Vec<(&'static str, String)> {
    let mut query = Vec::new();
    query.extend(filter.goal.clone().map(|goal| ("goal", goal)));
    query.extend(filter.fileserver.clone().map(|name| ("fileserver", name)));
    query.extend(filter.state.map(|state| ("state", state.to_string())));
    query
}

async fn list(global: &GlobalArgs, filter: &FindingFilterArgs, limit: u32) -> anyhow::Result<Exit> {
    let mut query = filter_query(filter);
    query.push(("limit", limit.to_string()));
    let list: BacklogList = ApiClient::new(global)?.get(&["backlog"], &query).await?;
    let now = clock::now();
    output::print_value(global.output, &list, || {
        let columns = ["ID", "GOAL", "SUBJECT", "REPAIR", "STATE", "PRIO", "AGE", "WAITING FOR"];
        output::table(&columns, list.findings.iter().map(|row| table_row(row, now)))
    })?;
    if list.more {
        eprintln!("more findings exist; raise --limit to show them");
    }
    if list.findings.is_empty() {
        let has_filter = query.len() > 1;
        let empty_message = if has_filter {
            "no finding in the backlog matches the filter"
        } else {
            "the backlog is empty"
        };
        eprintln!("{}", list.note.as_deref().unwrap_or(empty_message));
    } else if let Some(note) = &list.note {
        eprintln!("{note}");
    }
    Ok(Exit::Done)
}

async fn show(global: &GlobalArgs, id: i64) -> anyhow::Result<Exit> {
    let timeline: FindingDetails =
        ApiClient::new(global)?.get(&["backlog", &id.to_string()], &[]).await?;
    output::print_value(global.output, &timeline, || super::timeline::render(&timeline))?;
    Ok(Exit::Done)
}

/// Applies an action to exactly the selected findings.
async fn apply_action(
    global: &GlobalArgs,
    action: &str,
    selection: FindingSelectionArgs,
    template: BulkActionRequest,
) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let reason = selection.change.reason.clone();
    let reason =
        reason.ok_or_else(|| CliError::missing_reason(format!("{action} requires --reason")))?;
    let filter = filter_query(&selection.filter);
    if selection.ids.is_empty() && filter.is_empty() {
        return Err(CliError::usage(format!(
            "select the findings to {action} by ID, or with --goal, --fileserver or --state"
        ))
        .into());
    }
    let has_ids = !selection.ids.is_empty();
    let ids = if has_ids { selection.ids.clone() } else { matching_ids(&client, &filter).await? };
    let count = format_number(i64::try_from(ids.len()).unwrap_or(i64::MAX));
    if selection.change.dry_run || ids.is_empty() {
        let message = format!("{}; nothing was changed", format_match_count(ids.len()));
        let changed = ChangeResponse { message, changed: false };
        output::print_value(global.output, &changed, || changed.message.clone())?;
        return Ok(Exit::Done);
    }
    if !(selection.yes || has_ids && ids.len() == 1) {
        confirm_by_count(action, ids.len())?;
    }
    let filter_terms: Vec<String> =
        filter.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let progress = progress_bar(action, ids.len());
    let mut updated = 0;
    for batch in ids.chunks(BATCH_SIZE) {
        let request = BulkActionRequest {
            ids: batch.to_vec(),
            reason: reason.clone(),
            filter: filter_terms.join(" "),
            ..template.clone()
        };
        let result: anyhow::Result<BulkActionResponse> =
            client.post(&["backlog", action], &request).await;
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
    let done = format_number(i64::try_from(updated).unwrap_or(i64::MAX));
    let message =
        format!("{action}: {done} of {count} findings; the others were not in an applicable state");
    let message =
        if done == count { format!("{action}: {}", counted(updated, "finding")) } else { message };
    let changed = ChangeResponse { message, changed: updated > 0 };
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

/// Returns the IDs of all findings that currently match the filter.
async fn matching_ids(
    client: &ApiClient,
    filter: &[(&'static str, String)],
) -> anyhow::Result<Vec<i64>> {
    let (mut ids, mut after) = (Vec::new(), 0);
    loop {
        let mut query = filter.to_vec();
        query.push(("after", after.to_string()));
        let page: BacklogIds = client.get(&["backlog", "ids"], &query).await?;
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
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}

/// Formats `1 finding matches` or `2 findings match`.
fn format_match_count(count: usize) -> String {
    format!("{} match{}", counted(count as u64, "finding"), if count == 1 { "es" } else { "" })
}

/// Prompts the user to confirm by typing the number of findings.
fn confirm_by_count(action: &str, count: usize) -> Result<(), CliError> {
    if !std::io::stdin().is_terminal() {
        return Err(CliError::usage(format!(
            "{}; pass --yes to confirm",
            format_match_count(count)
        )));
    }
    eprint!("{}. Type {count} to {action} them: ", format_match_count(count));
    let _ = std::io::stderr().flush();
    let mut line = String::new();
    let _ = std::io::stdin().read_line(&mut line);
    if line.trim() == count.to_string() {
        Ok(())
    } else {
        Err(CliError::usage("not confirmed; nothing was changed"))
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
        format_duration(now - row.opened_at),
        remedy::status_with_hint(row),
    ]
}
