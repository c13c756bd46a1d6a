//! `trued repo log` and `trued repo undo`: show the push log and revert a push.

use crate::args::{GlobalArgs, PushLogArgs, UndoArgs};
use crate::client::ApiClient;
use crate::confirm::confirm_by_name;
use crate::failure::Exit;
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
        query.extend(all.next.map(|before| ("before", before.to_string())));
        query.extend(args.push.map(|push| ("push", push.to_string())));
        query.extend(args.ref_name.clone().map(|name| ("ref", name)));
        let page: PushList = client.get(&["repositories", &args.name, "pushes"], &query).await?;
        (all.now, all.next) = (page.now, page.next);
        all.pushes.extend(page.pushes);
        // A page can be short when few pushes changed the ref.
        if all.pushes.len() >= limit || all.next.is_none() {
            break;
        }
    }
    output::print_value(global.output, &all, || render_log(&all, args.ref_name.is_some()))?;
    if let Some(next) = all.next {
        eprintln!("use --before {next} to show older pushes");
    }
    Ok(Exit::Done)
}

fn render_log(list: &PushList, is_filtered: bool) -> String {
    let mut rows = Vec::new();
    for push in &list.pushes {
        let time = format_timestamp(push.opened_at, list.now);
        let mut heading = [push.id.to_string(), time, push.pusher.clone(), push.state.clone()];
        for change in &push.refs {
            let (old, new) = (short(change.old.as_deref()), short(change.new.as_deref()));
            let cells = [describe(change).to_owned(), change.name.clone(), old, new];
            rows.push([std::mem::take(&mut heading), cells].concat());
        }
        let more = usize::try_from(push.changes).unwrap_or(0).saturating_sub(push.refs.len());
        if more > 0 && !is_filtered {
            let mut row = vec![String::new(); 5];
            row.push(format!("and {more} more"));
            rows.push(row);
        }
    }
    output::table(&["PUSH", "TIME", "PUSHER", "STATE", "CHANGE", "REF", "OLD", "NEW"], rows)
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
    let UndoArgs { name, push, skip_moved, yes, change } = args;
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
