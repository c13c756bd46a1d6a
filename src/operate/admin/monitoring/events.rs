//! Operation that lists the fleet's history.

use crate::error::AdminError;
use crate::state::Admin;
use trued_api_types::{DEFAULT_EVENTS, EventList, EventQuery, MAX_EVENTS};
use trued_db::report::events::{self, EventFilter};

/// Lists the events that overlap a period, newest first.
pub async fn list(admin: &Admin, query: EventQuery) -> Result<EventList, AdminError> {
    let all = EventFilter::default();
    let filter = EventFilter {
        since: query.since.unwrap_or(all.since),
        until: query.until.unwrap_or(all.until),
        kinds: query.kind.as_ref().map_or(all.kinds, std::slice::from_ref),
        subject: query.subject.as_deref(),
    };
    let limit = query.limit.unwrap_or(DEFAULT_EVENTS).clamp(1, MAX_EVENTS);
    let mut events = events::list(&admin.db, filter, limit + 1).await?;
    let truncated = events.len() > limit.into();
    events.truncate(limit.into());
    Ok(EventList { now: admin.db.now().await?, events, truncated })
}
