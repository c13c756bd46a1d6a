//! `trued repo log` and `trued repo undo`: show the push log and revert pushes.

mod undo_many;

use crate::args::{ChangeArgs, GlobalArgs, parse_past_time, parse_start_time};
use crate::client::{ApiClient, pages};
use crate::confirm::confirm_by_name;
use crate::failure::{CliError, Exit};
use crate::output::{self, escape_control_chars, format_timestamp};
use clap::Args;
use trued_api_types::{
    ListPushes, ListRepositoryPushes, LoggedRefChange, PushDetails, PushList, PushLogQuery,
    UndoPush, UndoPushRequest, UndoPushResponse,
};
use trued_model::Timestamp;
use trued_runtime::clock;

/// Digits of an object ID that a table shows.
const SHORT_ID_LEN: usize = 12;

/// Position of the column that only the log of all repositories has.
const REPOSITORY_COLUMN: usize = 2;

#[derive(Debug, Args)]
pub struct PushLogArgs {
    /// Repository name or ID. Defaults to all repositories.
    pub name: Option<String>,
    /// Show only this push, with all of its refs. Otherwise 20 refs are shown per push.
    #[arg(conflicts_with = "before")]
    pub push: Option<i64>,
    /// Show only updates of this ref: a branch, a full ref name or HEAD.
    #[arg(long = "ref", value_name = "REF")]
    pub ref_name: Option<String>,
    #[command(flatten)]
    pub selection: PushSelectionArgs,
    /// Show only pushes older than this ID.
    #[arg(long, value_name = "ID")]
    pub before: Option<i64>,
    /// Maximum number of pushes, newest first.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    #[arg(value_name = "N")]
    pub limit: u16,
}

#[derive(Debug, Args)]
pub struct UndoArgs {
    /// Repository name or ID. With --user, defaults to all repositories.
    #[arg(required_unless_present = "user")]
    pub name: Option<String>,
    /// Push ID from `trued repo log`. Defaults to the latest committed push, unless that is an
    /// undo.
    #[arg(conflicts_with_all = ["user", "since", "until", "forced"])]
    pub push: Option<i64>,
    /// Flags that select several pushes. They require --since.
    #[command(flatten)]
    pub selection: PushSelectionArgs,
    /// Revert the other refs even if some have moved since the push.
    #[arg(long)]
    pub skip_moved: bool,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Flags that select pushes by user, time and effect.
#[derive(Debug, Args)]
pub struct PushSelectionArgs {
    /// Only the pushes of this user.
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,
    /// Only pushes from this time on, such as 2h, yesterday or 2026-03-01T08:00:00Z.
    #[arg(long, value_parser = parse_start_time, value_name = "TIME")]
    pub since: Option<Timestamp>,
    /// Only pushes before this time, in the same form.
    #[arg(long, value_parser = parse_past_time, value_name = "TIME")]
    pub until: Option<Timestamp>,
    /// Only pushes that rewrote history, moved a tag or deleted a ref, or may have.
    #[arg(long)]
    pub forced: bool,
}

impl PushSelectionArgs {
    fn to_query(&self) -> PushLogQuery {
        PushLogQuery {
            user: self.user.clone(),
            since: self.since,
            until: self.until,
            forced: self.forced,
            ..PushLogQuery::default()
        }
    }
}

pub(super) async fn log(global: &GlobalArgs, args: PushLogArgs) -> anyhow::Result<Exit> {
    let client = &ApiClient::new(global)?;
    let name = args.name.as_deref();
    let fetch = |before: Option<i64>, wanted: i64| {
        let query = PushLogQuery {
            ref_name: args.ref_name.clone(),
            push: args.push,
            before: before.or(args.before),
            limit: Some(wanted),
            ..args.selection.to_query()
        };
        async move { read_page(client, name, &query).await }
    };
    let all: PushList = pages::collect(usize::from(args.limit), fetch).await?;

    output::print_value(global.output, &all, || render_log(&all, &args))?;
    if let Some(next) = all.next {
        eprintln!("use --before {next} to show older pushes");
    }
    Ok(Exit::Done)
}

/// Reads one page of the log of a repository, or of all.
async fn read_page(
    client: &ApiClient,
    name: Option<&str>,
    query: &PushLogQuery,
) -> anyhow::Result<PushList> {
    match name {
        Some(name) => client.call_with(ListRepositoryPushes::new(name), query).await,
        None => client.call_with(ListPushes, query).await,
    }
}

fn render_log(list: &PushList, args: &PushLogArgs) -> String {
    let is_filtered = args.ref_name.is_some() || args.selection.forced;
    let mut columns =
        vec!["PUSH", "TIME", "PUSHER", "STATE", "CHANGE", "REF", "OLD", "NEW", "FROM"];
    if args.name.is_none() {
        columns.insert(REPOSITORY_COLUMN, "REPOSITORY");
    }

    let mut rows = Vec::new();
    for push in &list.pushes {
        let time = format_timestamp(push.closed_at.unwrap_or(push.opened_at), list.now);
        let mut heading =
            vec![push.id.to_string(), time, push.pusher.clone(), push.state.to_string()];
        if args.name.is_none() {
            heading.insert(REPOSITORY_COLUMN, push.repository.clone());
        }
        let mut origin = describe_origin(push);
        for change in &push.refs {
            // Only the first row of a push shows the heading; `take` leaves empty cells.
            let mut row: Vec<_> = heading.iter_mut().map(std::mem::take).collect();
            row.extend([describe(change).to_owned(), change.name.clone()]);
            row.extend([abbreviate(change.old.as_deref()), abbreviate(change.new.as_deref())]);
            row.push(std::mem::take(&mut origin));
            rows.push(row);
        }
        let more = usize::try_from(push.changes).unwrap_or(0).saturating_sub(push.refs.len());
        if more > 0 && !is_filtered {
            let mut row = vec![String::new(); heading.len() + 1];
            row.push(format!("and {more} more"));
            rows.push(row);
        }
    }
    output::table(&columns, rows)
}

fn describe_origin(push: &PushDetails) -> String {
    match (&push.address, &push.credential) {
        (Some(address), Some(credential)) => format!("{address} with {credential}"),
        (Some(address), None) => address.clone(),
        (None, _) => "-".to_owned(),
    }
}

fn describe(change: &LoggedRefChange) -> &'static str {
    match (&change.old, &change.new, change.forced) {
        (None, _, _) => "created",
        (_, None, _) => "deleted",
        (_, _, Some(true)) => "forced",
        (_, _, Some(false)) => "fast-forward",
        (_, _, None) => "updated",
    }
}

/// Abbreviates an object ID. The target of a symbolic ref is kept whole.
fn abbreviate(value: Option<&str>) -> String {
    match value {
        None => "-".to_owned(),
        Some(name) if name.starts_with("refs/") => name.to_owned(),
        Some(oid) => oid.chars().take(SHORT_ID_LEN).collect(),
    }
}

pub(super) async fn undo(global: &GlobalArgs, args: UndoArgs) -> anyhow::Result<Exit> {
    let PushSelectionArgs { user, since, until, forced } = &args.selection;
    if let Some(since) = *since
        && let Some(subject) = user.as_ref().or(args.name.as_ref())
    {
        return undo_many::run(global, &args, subject, since).await;
    }

    let has_selection_flag = user.is_some() || until.is_some() || *forced;
    let UndoArgs { name, push, skip_moved, yes, change, .. } = args;
    let Some(name) = name.filter(|_| !has_selection_flag) else {
        return Err(CliError::usage("undoing several pushes requires --since").into());
    };

    // Writing 100,000 refs takes longer than the default timeout.
    let client = ApiClient::new(global)?.with_long_timeout();
    let request = UndoPushRequest { push, skip_moved, reason: change.reason, dry_run: true };
    let preview = client.call_with(UndoPush::new(name.as_str()), &request).await?;
    if change.dry_run || preview.refs.is_empty() {
        let render = || format!("{}\n{}", render_preview(&preview), preview.message);
        output::print_value(global.output, &preview, render)?;
        return Ok(Exit::Done);
    }

    eprintln!("{}", escape_control_chars(&render_preview(&preview)));
    confirm_by_name(&name, &preview.message, yes)?;
    // A later push may have arrived during the prompt.
    let request = UndoPushRequest { push: Some(preview.push), dry_run: false, ..request };
    let done = client.call_with(UndoPush::new(name.as_str()), &request).await?;
    output::print_value(global.output, &done, || done.message.clone())?;
    Ok(Exit::Done)
}

fn render_preview(preview: &UndoPushResponse) -> String {
    let reverted = preview.refs.iter().map(|change| {
        vec![
            change.name.clone(),
            abbreviate(change.old.as_deref()),
            abbreviate(change.new.as_deref()),
        ]
    });
    let skipped =
        preview.skipped.iter().map(|name| vec![name.clone(), "moved".into(), "unchanged".into()]);
    format!(
        "push {} by {} at {}\n{}",
        preview.push,
        preview.pusher,
        format_timestamp(preview.pushed_at, clock::now()),
        output::table(&["REF", "NOW", "AFTER UNDO"], reverted.chain(skipped))
    )
}
