//! Lists the fleet's history from the view `events`.

use serde::{Deserialize, Serialize};
use trued_model::event::EventKind;
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

use crate::engine::values::Strings;
use crate::{Database, Result};

/// Something that happened to the fleet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, sqlx_macros::FromRow)]
pub struct EventRow {
    /// When the event began.
    pub at: Timestamp,
    /// When it ended; null while it lasts.
    pub ended_at: Option<Timestamp>,
    /// How long it lasted, or has lasted so far.
    pub duration_ms: Millis,
    /// What the subject is, or `action` for an entry of the audit log.
    pub kind: EventKind,
    /// Name of the subject.
    pub subject: String,
    /// What happened, such as `offline` or `repo.remove`.
    pub event: String,
    /// Who took the action; null for other kinds.
    pub actor: Option<String>,
    /// Details, or the reason for an action. May be empty.
    pub message: String,
}

impl EventRow {
    /// Returns the actor and the message as one text.
    pub fn details(&self) -> String {
        match &self.actor {
            Some(actor) if self.message.is_empty() => format!("by {actor}"),
            Some(actor) => format!("by {actor}: {}", self.message),
            None => self.message.clone(),
        }
    }
}

/// Selects the events that overlap a period.
#[derive(Debug, Clone, Copy)]
pub struct EventFilter<'a> {
    pub since: Timestamp,
    pub until: Timestamp,
    pub kinds: &'a [EventKind],
    pub subject: Option<&'a str>,
}

impl Default for EventFilter<'_> {
    fn default() -> Self {
        let until = Timestamp::from_millis(i64::MAX);
        Self { since: Timestamp::EPOCH, until, kinds: EventKind::ALL, subject: None }
    }
}

const OF_SUBJECT: &str = r"/* report::events::of_subject */
    SELECT at, ended_at, duration_ms, kind, subject, event, actor, message
      FROM events
     WHERE subject = $5 AND at < $2 AND COALESCE(ended_at, $1) >= $1 AND kind {IN $3}
     ORDER BY at DESC
     LIMIT $4";

const BEGUN_IN_PERIOD: &str = r"/* report::events::begun_in_period */
    SELECT at, ended_at, duration_ms, kind, subject, event, actor, message
      FROM events
     WHERE at >= $1 AND at < $2 AND kind {IN $3}
     ORDER BY at DESC
     LIMIT $4";

/// Actions have no duration.
const BEGUN_EARLIER: &str = r"/* report::events::begun_earlier */
    SELECT at, ended_at, duration_ms, kind, subject, event, actor, message
      FROM events
     WHERE at < $1 AND at < $2 AND (ended_at >= $1 OR ended_at IS NULL)
       AND kind <> 'action' AND kind {IN $3}
     ORDER BY at DESC
     LIMIT $4";

/// Returns up to `limit` events, from the latest start backwards.
pub async fn list(db: &Database, filter: EventFilter<'_>, limit: u16) -> Result<Vec<EventRow>> {
    let kinds = Strings(filter.kinds.iter().map(ToString::to_string).collect());
    let select = |sql| {
        db.read(sql).bind(filter.since).bind(filter.until).bind(&kinds).bind(i64::from(limit))
    };
    if let Some(subject) = filter.subject {
        return select(OF_SUBJECT).bind(subject).fetch_all().await;
    }
    let mut events: Vec<EventRow> = select(BEGUN_IN_PERIOD).fetch_all().await?;
    if events.len() < limit.into() {
        let earlier: Vec<EventRow> = select(BEGUN_EARLIER).fetch_all().await?;
        events.extend(earlier);
        events.truncate(limit.into());
    }
    Ok(events)
}
