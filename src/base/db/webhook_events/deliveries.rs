//! Selects the events to send next, and records the outcome of each attempt.

use std::time::Duration;

use trued_model::event::{EventQueue, FleetEventKind};
use trued_model::id::RepositoryId;
use trued_model::{Millis, Timestamp};

use super::repositories::mark_first_due;
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::repository_lock::lock;
use crate::{Database, Result};

/// An undelivered event.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct WebhookEvent {
    pub id: i64,
    pub event: FleetEventKind,
    /// The event as a JSON object. `None` for a push, which the other fields describe.
    pub payload: Option<String>,
    /// Set in [`EventQueue::Repository`].
    pub repository_id: Option<RepositoryId>,
    /// The name of the repository at the time, or else the event's subject.
    pub repository: Option<String>,
    /// Push ID, or `None` for an adoption.
    pub push_id: Option<i64>,
    /// Repository version after the push.
    pub version: i64,
    /// The user who pushed, or an empty string for the server.
    pub pusher: String,
    /// The first ref updates, as a JSON array of `RefCommand`.
    pub commands: String,
    /// Whether `commands` omits any update.
    pub truncated: bool,
    /// Commit time.
    pub created_at: Timestamp,
    pub failures: i64,
}

/// Returns up to `limit` events that are due for `webhook`, and that wait for no earlier one.
pub async fn due(
    db: &Database,
    webhook: &str,
    queue: EventQueue,
    limit: u8,
) -> Result<Vec<WebhookEvent>> {
    let sql = match queue {
        EventQueue::Repository | EventQueue::Notification => {
            r"/* webhook_events::due */
              SELECT id, event, repository_id, repository, push_id, version, pusher, commands,
                     truncated, payload, created_at, failures
                FROM webhook_events
               WHERE webhook = $1 AND queue = $2 AND due_at <= (SELECT now FROM clock)
               ORDER BY due_at, id
               LIMIT $3"
        }
        // No lock orders the writers of this queue, so the reader finds its first event. After 60
        // failures, about an hour, an event that the receiver rejects lets the later ones pass.
        EventQueue::Fleet => {
            r"/* webhook_events::first_due */
              SELECT id, event, repository_id, repository, push_id, version, pusher, commands,
                     truncated, payload, created_at, failures
                FROM webhook_events
               WHERE id = (SELECT id
                             FROM webhook_events
                            WHERE webhook = $1
                              AND queue = $2
                              AND (failures < 60 OR due_at <= (SELECT now FROM clock))
                            ORDER BY repository_id, id
                            LIMIT 1)
                 AND due_at <= (SELECT now FROM clock)
               LIMIT $3"
        }
    };
    db.read(sql).bind(webhook).bind(queue).bind(i64::from(limit)).fetch_all().await
}

/// Deletes a delivered event and makes the next one of its repository due. Idempotent.
pub async fn acknowledge(db: &Database, event: &WebhookEvent) -> Result<()> {
    retry_conflicts(|| try_acknowledge(db, event)).await
}

async fn try_acknowledge(db: &Database, event: &WebhookEvent) -> Result<()> {
    // Pushes must not wait for this commit's sync. Losing it only repeats a delivery.
    let mut tx = Tx::begin_non_durable(db).await?;
    if let Some(repository) = event.repository_id {
        lock(&mut tx, repository).await?;
    }
    tx.query(
        r"/* webhook_events::acknowledge */
          DELETE FROM webhook_events
           WHERE id = $1 AND created_at = $2",
    )
    .bind(event.id)
    .bind(event.created_at)
    .execute()
    .await?;
    if let Some(repository) = event.repository_id {
        mark_first_due(&mut tx, repository).await?;
    }
    tx.commit().await
}

/// Records a failed delivery and makes the event due again after `delay`.
pub async fn defer(
    db: &Database,
    event: &WebhookEvent,
    error: &str,
    delay: Duration,
) -> Result<()> {
    db.write(
        r"/* webhook_events::defer */
          UPDATE webhook_events
             SET failures = failures + 1,
                 error = $2,
                 due_at = (SELECT now FROM clock) + $3
           WHERE id = $1 AND due_at IS NOT NULL",
    )
    .bind(event.id)
    .bind(error)
    .bind(Millis::from(delay))
    .execute()
    .await?;
    Ok(())
}
