//! `trued repo log` and `trued repo undo`: show the push log and revert pushes.

mod undo_many;

use crate::args::{GlobalArgs, PushLogArgs, PushSelectionArgs, UndoArgs};
use crate::client::ApiClient;
use crate::confirm::confirm_by_name;
use crate::failure::{CliError, Exit};
use crate::output::{self, escape_control_chars, format_timestamp};
use trued_api_types::{LoggedRefChange, PushList, UndoPushRequest, UndoPushResponse};
use trued_runtime::clock;

/// Digits of an object ID that a table shows.
const SHORT_ID_LEN: usize = 12;

/// Runs `trued repo log`.
pub(super) async fn log(global: &GlobalArgs, args: PushLogArgs) -> anyhow::Result<Exit> {
    let (client, limit) = (ApiClient::new(global)?, usize::from(args.limit));
    let mut all = PushList { now: 0, pushes: Vec::new(), next: args.before };
    loop {
        let mut query = vec![("limit", (limit - all.pushes.len()).to_string())];
        query.extend(args.push.map(|push| ("push", push.to_string())));
        query.extend(args.ref_name.clone().map(|name| ("ref", name)));
        let page =
            read_page(&client, args.name.as_deref(), &args.selection, all.next, query).await?;
        (all.now, all.next) = (page.now, page.next);
        all.pushes.extend(page.pushes);
        // A page can be short when few pushes match the filter.
        if all.pushes.len() >= limit || all.next.is_none() {
            break;
        }
    }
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
    selection: &PushSelectionArgs,
    before: Option<i64>,
    mut query: Vec<(&str, String)>,
) -> anyhow::Result<PushList> {
    query.extend(before.map(|before| ("before", before.to_string())));
    query.extend(selection.user.clone().map(|user| ("user", user)));
    query.extend(selection.since.map(|since| ("since", since.to_string())));
    query.extend(selection.until.map(|until| ("until", until.to_string())));
    query.extend(selection.forced.then(|| ("forced", true.to_string())));
    match name {
        Some(name) => client.get(&["repositories", name, "pushes"], &query).await,
        None => client.get(&["pushes"], &query).await,
    }
}

fn render_log(list: &PushList, args: &PushLogArgs) -> String {
    let is_filtered = args.ref_name.is_some() || args.selection.forced;
    let mut columns = vec!["PUSH", "TIME", "PUSHER", "STATE", "CHANGE", "REF", "OLD", "NEW"];
    if args.name.is_none() {
        columns.insert(2, "REPOSITORY");
    }
    let mut rows = Vec::new();
    for push in &list.pushes {
        let time = format_timestamp(push.closed_at.unwrap_or(push.opened_at), list.now);
        let mut heading = vec![push.id.to_string(), time, push.pusher.clone(), push.state.clone()];
        if args.name.is_none() {
            heading.insert(2, push.repository.clone());
        }
        for change in &push.refs {
            let mut row: Vec<_> = heading.iter_mut().map(std::mem::take).collect();
            row.extend([describe(change).to_owned(), change.name.clone()]);
            row.extend([short(change.old.as_deref()), short(change.new.as_deref())]);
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
fn short(value: Option<&str>) -> String {
    match value {
        None => "-".to_owned(),
        Some(name) if name.starts_with("refs/") => name.to_owned(),
        Some(oid) => oid.chars().take(SHORT_ID_LEN).collect(),
    }
}

/// Runs `trued repo undo`.
pub(super) async fn undo(global: &GlobalArgs, args: UndoArgs) -> anyhow::Result<Exit> {
    let PushSelectionArgs { user, since, until, forced } = &args.selection;
    if let (Some(user), Some(_)) = (user, since) {
        return undo_many::run(global, &args, user).await;
    }
    let is_selected = user.is_some() || since.is_some() || until.is_some() || *forced;
    let UndoArgs { name, push, skip_moved, yes, change, .. } = args;
    let Some(name) = name.filter(|_| !is_selected) else {
        return Err(
            CliError::usage("undoing several pushes requires both --user and --since").into()
        );
    };
    // Writing 100,000 refs takes longer than the default timeout.
    let client = ApiClient::new(global)?.with_goal_timeout();
    let path = ["repositories", name.as_str(), "undo"];
    let request = UndoPushRequest { push, skip_moved, reason: change.reason, dry_run: true };
    let preview: UndoPushResponse = client.post(&path, &request).await?;
    if change.dry_run || preview.refs.is_empty() {
        let render = || format!("{}\n{}", render_preview(&preview), preview.message);
        output::print_value(global.output, &preview, render)?;
        return Ok(Exit::Done);
    }
    eprintln!("{}", escape_control_chars(&render_preview(&preview)));
    confirm_by_name(&name, &preview.message, yes)?;
    // A later push may have arrived during the prompt.
    let request = UndoPushRequest { push: Some(preview.push), dry_run: false, ..request };
    let done: UndoPushResponse = client.post(&path, &request).await?;
    output::print_value(global.output, &done, || done.message.clone())?;
    Ok(Exit::Done)
}

fn render_preview(preview: &UndoPushResponse) -> String {
    let reverted = preview.refs.iter().map(|change| {
        vec![change.name.clone(), short(change.old.as_deref()), short(change.new.as_deref())]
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
