//! The history of events, and the list that the overview shares.

use super::filters;
use super::help;
use super::layout::{PageLayout, PageResult, non_empty, page, url_encode, url_with_query};
use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::extract::{Query, State};
use serde::Deserialize;
use std::time::Duration;
use trued_admin::Admin;
use trued_admin::monitoring::events;
use trued_api_types::{EventList, EventQuery, MAX_EVENTS};
use trued_db::report::events::EventRow;
use trued_model::Timestamp;
use trued_model::event::EventKind;

const PAGE_SIZE: u16 = 50;

#[derive(Template)]
#[template(path = "event_list.html")]
pub struct EventLines {
    now: Timestamp,
    /// Each event with the page of its subject, if it has one.
    events: Vec<(EventRow, Option<String>)>,
}

impl EventLines {
    pub fn new(admin: &Admin, now: Timestamp, events: Vec<EventRow>) -> Self {
        let definitions = admin.definitions.current();
        let of_goal = |goal: &str| {
            definitions.goals.contains_key(goal).then(|| format!("/goals/{}", url_encode(goal)))
        };
        let with_url = |event: EventRow| {
            let EventRow { subject, event: name, .. } = &event;
            let runbook = format!("runbook/{subject}");
            let url = match event.kind {
                EventKind::Fileserver => Some(format!("/fileservers/{}", url_encode(subject))),
                EventKind::Goal => of_goal(subject),
                EventKind::Breaker => subject.strip_prefix("goal:").and_then(of_goal),
                EventKind::Health => {
                    help::page_exists(&runbook).then(|| format!("/help/{runbook}"))
                }
                EventKind::Repair => None,
                EventKind::Action => {
                    Some(url_with_query("/audit", &[("action", name), ("subject", subject)]))
                }
            };
            (event, url)
        };
        Self { now, events: events.into_iter().map(with_url).collect() }
    }
}

/// Empty fields match everything.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct EventParams {
    kind: String,
    subject: String,
    before: Option<Timestamp>,
}

#[derive(Template)]
#[template(path = "events.html")]
struct EventsPage {
    layout: PageLayout,
    query: EventParams,
    lines: EventLines,
    next: Option<String>,
}

/// `GET /events?kind=&subject=&before=`
pub async fn list(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<EventParams>,
) -> PageResult {
    let EventList { now, events, truncated } = read_page(&admin, &params).await?;
    let next = events.last().filter(|_| truncated).map(|last| {
        let before = last.at.as_millis().to_string();
        let EventParams { kind, subject, .. } = &params;
        url_with_query("/events", &[("kind", kind), ("subject", subject), ("before", &before)])
    });
    let lines = EventLines::new(&admin, now, events);
    page(&EventsPage { layout: PageLayout::new("/events", &user), query: params, lines, next })
}

/// The next page starts before the time of the last event, so this one has all events of that time.
async fn read_page(admin: &Admin, params: &EventParams) -> Result<EventList, ApiError> {
    let query = |since, until, limit| EventQuery {
        since,
        until,
        kind: params.kind.parse().ok(),
        subject: non_empty(params.subject.trim()),
        limit: Some(limit),
    };
    let mut list = events::list(admin, query(None, params.before, PAGE_SIZE)).await?;
    if let Some(at) = list.events.last().filter(|_| list.truncated).map(|last| last.at) {
        let instant = query(Some(at), Some(at + Duration::from_millis(1)), MAX_EVENTS);
        let overlapping = events::list(admin, instant).await?.events;
        list.events.retain(|event| event.at != at);
        list.events.extend(overlapping.into_iter().filter(|event| event.at == at));
    }
    Ok(list)
}
