//! `trued goal undo`: reverses a goal's lasting repairs, one page per request.

use crate::args::{ChangeArgs, GlobalArgs, parse_start_time};
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::output;
use clap::Args;
use trued_api_types::{UndoGoal, UndoGoalRequest, UndoGoalResponse};
use trued_model::Timestamp;
use trued_model::humanize::format_count;

#[derive(Debug, Clone, Args)]
pub struct UndoArgs {
    /// The goal, which may have been removed.
    goal: String,
    /// Only repairs from this time on, such as 2h, yesterday or 2026-03-01T08:00:00Z.
    #[arg(long, value_parser = parse_start_time, value_name = "TIME")]
    since: Option<Timestamp>,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) async fn run(global: &GlobalArgs, args: UndoArgs) -> anyhow::Result<Exit> {
    let ChangeArgs { reason, dry_run } = args.change;
    let client = ApiClient::new(global)?.with_long_timeout();
    let mut request = UndoGoalRequest { since: args.since, before: None, reason, dry_run };
    let mut total = UndoGoalResponse::default();
    let mut lines = Vec::new();
    loop {
        let page = client.call_with(UndoGoal::new(&args.goal), &request).await?;
        lines.extend(page.message.lines().map(str::to_owned));
        total.changed |= page.changed;
        total.reversed += page.reversed;
        total.unreversed += page.unreversed;
        total.earlier += page.earlier;
        request.before = page.next;
        if request.before.is_none() {
            break;
        }
    }

    let verb = if dry_run { "would reverse" } else { "reversed" };
    let repairs = format_count(total.reversed + total.unreversed, "repair");
    lines.push(format!("{verb} {} of {repairs} of goal {}", total.reversed, args.goal));
    if total.earlier > 0 {
        lines.push(format!("--since leaves out {}", format_count(total.earlier, "earlier repair")));
    }
    total.message = lines.join("\n");
    output::print_value(global.output, &total, || total.message.clone())?;
    Ok(exit_status(total.unreversed))
}

fn exit_status(unreversed: u64) -> Exit {
    if unreversed == 0 { Exit::Done } else { Exit::Failed }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undo_fails_unless_everything_was_reversed() {
        assert!(matches!(exit_status(0), Exit::Done));
        assert!(matches!(exit_status(1), Exit::Failed));
    }
}
