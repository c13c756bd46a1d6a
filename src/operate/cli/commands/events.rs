//! `trued events`: shows the fleet's history.

use crate::args::{GlobalArgs, parse_past_time, parse_start_time};
use crate::client::ApiClient;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::output::{self, format_duration, format_timestamp, format_utc, single_line};
use clap::Args;
use trued_api_types::{DEFAULT_EVENTS, EventQuery, ListEvents, MAX_EVENTS};
use trued_db::report::events::EventRow;
use trued_model::Timestamp;
use trued_model::event::EventKind;

#[derive(Debug, Args)]
#[command(after_help = examples(&["trued events --since yesterday", "trued events --subject fs-2"]))]
pub struct EventsArgs {
    /// Only events that lasted until this time or later, such as 2h, yesterday or 2026-03-01.
    #[arg(long, value_parser = parse_start_time, value_name = "TIME")]
    pub since: Option<Timestamp>,
    /// Only events that began before this time.
    #[arg(long, value_parser = parse_past_time, value_name = "TIME")]
    pub until: Option<Timestamp>,
    /// Only one kind: health, fileserver, breaker, goal, repair or action.
    #[arg(long, value_name = "KIND")]
    pub kind: Option<EventKind>,
    /// Only the events of this fileserver, health code, goal, repair or other subject.
    #[arg(long, value_name = "NAME")]
    pub subject: Option<String>,
    /// Maximum number of events, newest first.
    #[arg(long, value_name = "N", default_value_t = DEFAULT_EVENTS)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_EVENTS)))]
    pub limit: u16,
}

pub async fn run(global: &GlobalArgs, args: EventsArgs) -> anyhow::Result<Exit> {
    let EventsArgs { since, until, kind, subject, limit } = args;
    if since.zip(until).is_some_and(|(since, until)| since > until) {
        return Err(CliError::usage("--since is later than --until").into());
    }
    let query = EventQuery { since, until, kind, subject, limit: Some(limit) };
    let list = ApiClient::new(global)?.call_with(ListEvents, &query).await?;
    output::print_value(global.output, &list, || render(&list.events, list.now))?;
    if let Some(last) = list.events.last().filter(|_| list.truncated) {
        eprintln!("events before {} are not shown; use --limit or --until", format_utc(last.at));
    }
    Ok(Exit::Done)
}

pub(super) fn render(events: &[EventRow], now: Timestamp) -> String {
    let row = |event: &EventRow| {
        let length = format_duration(event.duration_ms.to_duration());
        let lasted = match event.ended_at {
            None => format!("{length} so far"),
            Some(end) if end == event.at => "-".to_owned(),
            Some(_) => length,
        };
        vec![
            format_timestamp(event.at, now),
            lasted,
            event.kind.to_string(),
            event.subject.clone(),
            event.event.clone(),
            single_line(&event.details()),
        ]
    };
    output::table(
        &["TIME", "LASTED", "KIND", "SUBJECT", "EVENT", "DETAILS"],
        events.iter().map(row),
    )
}
