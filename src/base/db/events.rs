//! Records the fleet's history. An event begins when its condition first holds, and ends when that
//! stops. No event is about a single repository, so an outage adds few rows in any fleet.

pub mod backlog_history;
pub(crate) mod outages;
mod repairs;

use trued_model::Timestamp;
use trued_model::event::EventKind;

use crate::engine::transaction::Tx;
use crate::{Database, Result};

/// Something that is true of a subject now.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct Condition {
    pub subject: String,
    /// A keyword from `docs/reference/events.md`.
    pub event: String,
    pub message: String,
}

impl Condition {
    pub fn new(subject: &str, event: &str, message: &str) -> Self {
        Self { subject: subject.to_owned(), event: event.to_owned(), message: message.to_owned() }
    }

    fn continues(&self, earlier: &Self) -> bool {
        self.subject == earlier.subject && self.event == earlier.event
    }
}

const ONGOING: &str = r"/* events::ongoing */
    SELECT subject, event, message
      FROM event_log
     WHERE kind = $1 AND ended_at IS NULL";

/// Makes `current` the ongoing events of `kind`. Writes nothing if they are that already.
pub async fn record(db: &Database, kind: EventKind, current: &[Condition]) -> Result<()> {
    if differs(db, kind, current).await? {
        let mut tx = Tx::begin(db).await?;
        replace(&mut tx, kind, current).await?;
        tx.commit().await?;
    }
    Ok(())
}

/// Returns whether [`replace`] would change anything.
pub(crate) async fn differs(db: &Database, kind: EventKind, current: &[Condition]) -> Result<bool> {
    let ongoing: Vec<Condition> = db.read(ONGOING).bind(kind).fetch_all().await?;
    Ok(missing(&ongoing, current).chain(missing(current, &ongoing)).next().is_some())
}

/// Like [`record`], within a transaction.
pub(crate) async fn replace(tx: &mut Tx, kind: EventKind, current: &[Condition]) -> Result<()> {
    let ongoing: Vec<Condition> = tx.query(ONGOING).bind(kind).fetch_all().await?;
    for ended in missing(&ongoing, current) {
        end(tx, kind, ended).await?;
    }
    for begun in missing(current, &ongoing) {
        begin(tx, kind, begun).await?;
    }
    Ok(())
}

fn missing<'a>(of: &'a [Condition], from: &[Condition]) -> impl Iterator<Item = &'a Condition> {
    of.iter().filter(|condition| !from.iter().any(|other| other.continues(condition)))
}

/// Does nothing if the event is ongoing.
pub(crate) async fn begin(tx: &mut Tx, kind: EventKind, condition: &Condition) -> Result<()> {
    let sql = r"/* events::begin */
        INSERT INTO event_log (at, kind, subject, event, message)
        VALUES ((SELECT now FROM clock), $1, $2, $3, $4)
            ON CONFLICT DO NOTHING";
    let Condition { subject, event, message } = condition;
    tx.query(sql).bind(kind).bind(subject).bind(event).bind(message).execute().await?;
    Ok(())
}

/// An event does not end before its start, even if the clock has stepped back.
pub(crate) async fn end(tx: &mut Tx, kind: EventKind, condition: &Condition) -> Result<()> {
    let sql = r"/* events::end */
        UPDATE event_log
           SET ended_at = {postgres: GREATEST}{sqlite: max}(at, (SELECT now FROM clock))
         WHERE kind = $1 AND subject = $2 AND event = $3 AND ended_at IS NULL";
    tx.query(sql).bind(kind).bind(&condition.subject).bind(&condition.event).execute().await?;
    Ok(())
}

/// Adds an event that ends now. Without `since`, it has no duration.
pub(crate) async fn add(
    tx: &mut Tx,
    kind: EventKind,
    condition: &Condition,
    since: Option<Timestamp>,
) -> Result<()> {
    let sql = r"/* events::add */
        INSERT INTO event_log (at, ended_at, kind, subject, event, message)
        SELECT COALESCE($5, now), now, $1, $2, $3, $4
          FROM clock";
    let Condition { subject, event, message } = condition;
    tx.query(sql).bind(kind).bind(subject).bind(event).bind(message).bind(since).execute().await?;
    Ok(())
}

/// Adds an event that could not be recorded while it lasted, from `since` until now.
pub async fn record_ended(
    db: &Database,
    kind: EventKind,
    condition: &Condition,
    since: Timestamp,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    add(&mut tx, kind, condition, Some(since)).await?;
    tx.commit().await
}
