//! The outbox of push events: one row per subscribed webhook and committed push, until delivery.
//!
//! The rows of one webhook and repository form a queue in ID order. Only its first row has a
//! `due_at`, so a blocked queue costs one index entry however long it is. Rows are added and
//! acknowledged under the repository's row lock, which keeps that invariant and makes ID order the
//! commit order. Rows refer to no other table, so they outlive the push log and the repository.

use std::time::Duration;

use trued_model::id::RepositoryId;
use trued_model::{Millis, Timestamp};

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::pushes::PushHandle;
use crate::repositories::lock;
use crate::{Database, Result, SqlContext};

/// Maximum number of ref updates in an event. A push may have 100,000.
const MAX_COMMANDS: i64 = 1_000;

/// An undelivered event.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct PushEvent {
    pub id: i64,
    pub repository_id: RepositoryId,
    /// Repository name at the time of the push.
    pub repository: String,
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

/// Returns the name of the lease that the controller holds while it delivers to `webhook`.
pub fn lease_name(webhook: &str) -> String {
    format!("webhook:{webhook}")
}

/// Records an event for `webhook` with every push from now on. Idempotent.
pub async fn subscribe(db: &Database, webhook: &str) -> Result<()> {
    db.write(
        r"/* push_events::subscribe */
          INSERT INTO push_subscriptions (webhook)
          VALUES ($1)
              ON CONFLICT (webhook) DO NOTHING",
    )
    .bind(webhook)
    .execute()
    .await
    .sql_context("subscribing a webhook to pushes")?;
    Ok(())
}

/// The state of one webhook's subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct SubscriptionStatus {
    /// Whether pushes record events for the webhook.
    pub subscribed: bool,
    /// Whether a controller is delivering them.
    pub active: bool,
    pub undelivered: i64,
}

/// Returns the state of a subscription, which need not exist.
pub async fn status(db: &Database, webhook: &str) -> Result<SubscriptionStatus> {
    let lease = lease_name(webhook);
    db.read(
        r"/* push_events::status */
          SELECT EXISTS (SELECT 1 FROM push_subscriptions WHERE webhook = $1) AS subscribed,
                 EXISTS (SELECT 1
                           FROM leases
                          WHERE name = $2 AND until > (SELECT now FROM clock)) AS active,
                 (SELECT count(*) FROM push_events WHERE webhook = $1) AS undelivered",
    )
    .bind(webhook)
    .bind(&lease)
    .fetch_one()
    .await
    .sql_context("reading a webhook's subscription")
}

/// Ends a subscription and deletes its events in batches. If interrupted, call it again.
pub async fn unsubscribe(db: &Database, webhook: &str) -> Result<()> {
    let context = "unsubscribing a webhook from pushes";
    let mut tx = Tx::begin(db).await?;
    tx.query(
        r"/* push_events::unsubscribe */
          DELETE FROM push_subscriptions
           WHERE webhook = $1",
    )
    .bind(webhook)
    .execute()
    .await
    .sql_context(context)?;
    tx.commit().await?;
    loop {
        // Batches of 5,000 keep each write short. They go in descending order, so that a partly
        // deleted queue keeps its due row.
        let deleted = db
            .write(
                r"/* push_events::discard */
                  DELETE FROM push_events
                   WHERE id IN (SELECT id
                                  FROM push_events
                                 WHERE webhook = $1
                                 ORDER BY repository_id DESC, id DESC
                                 LIMIT 5000)",
            )
            .bind(webhook)
            .execute()
            .await
            .sql_context(context)?;
        if deleted == 0 {
            return Ok(());
        }
    }
}

/// Adds events for `push` and the rest of its batch, which must still be in state `batched`. The
/// repository row must be locked.
pub(crate) async fn add_batch(tx: &mut Tx, push: PushHandle) -> Result<()> {
    let sql = tx.engine().sql(
        r"/* push_events::add_batch, sqlite */
          INSERT INTO push_events
                 (webhook, repository_id, repository, push_id, version, pusher, commands,
                  truncated, created_at)
          SELECT s.webhook, p.id,
                 COALESCE(p.removed_name, p.name),
                 u.id,
                 u.base_version + 1,
                 u.pusher,
                 (SELECT json_group_array(json(value))
                    FROM (SELECT value FROM json_each(u.commands) LIMIT $3)),
                 json_array_length(u.commands) > $3,
                 (SELECT now FROM clock)
            FROM pushes u, repositories p, push_subscriptions s
           WHERE p.id = $1
             AND u.id IN (SELECT $2
                           UNION ALL
                          SELECT id
                            FROM pushes INDEXED BY pushes_batched
                           WHERE repository_id = $1 AND state = 'batched')
           ORDER BY u.id",
        r"/* push_events::add_batch, postgres */
          INSERT INTO push_events
                 (webhook, repository_id, repository, push_id, version, pusher, commands,
                  truncated, created_at)
          SELECT s.webhook, p.id,
                 COALESCE(p.removed_name, p.name),
                 u.id,
                 u.base_version + 1,
                 u.pusher,
                 (SELECT COALESCE(CAST(jsonb_agg(value) AS TEXT), '[]')
                    FROM (SELECT value FROM jsonb_array_elements(u.commands) LIMIT $3) listed),
                 jsonb_array_length(u.commands) > $3,
                 (SELECT now FROM clock)
            FROM pushes u, repositories p, push_subscriptions s
           WHERE p.id = $1
             AND u.id = ANY(ARRAY(SELECT id
                                    FROM pushes
                                   WHERE repository_id = $1 AND state = 'batched')
                              || CAST($2 AS BIGINT))
           ORDER BY u.id",
    );
    tx.query(sql)
        .bind(push.repository)
        .bind(push.id)
        .bind(MAX_COMMANDS)
        .execute()
        .await
        .sql_context("recording push events")?;
    mark_first_due(tx, push.repository).await
}

/// Adds events for an adoption, whose ref updates are unknown. The repository row must be locked
/// and have its new version.
pub(crate) async fn add_adoption(tx: &mut Tx, repository: RepositoryId) -> Result<()> {
    tx.query(
        r"/* push_events::add_adoption */
          INSERT INTO push_events
                 (webhook, repository_id, repository, version, pusher, commands, truncated,
                  created_at)
          SELECT s.webhook, p.id, p.name, p.version, '', '[]', TRUE, (SELECT now FROM clock)
            FROM repositories p, push_subscriptions s
           WHERE p.id = $1",
    )
    .bind(repository)
    .execute()
    .await
    .sql_context("recording push events")?;
    mark_first_due(tx, repository).await
}

/// Makes the first event in each of the repository's queues due, unless it awaits a retry. First
/// attempts are due at time 0: they precede all retries, and a clock step cannot delay them.
async fn mark_first_due(tx: &mut Tx, repository: RepositoryId) -> Result<()> {
    tx.query(
        r"/* push_events::mark_first_due */
          UPDATE push_events
             SET due_at = 0
           WHERE due_at IS NULL
             AND id IN (SELECT (SELECT e.id
                                  FROM push_events e
                                 WHERE e.webhook = s.webhook AND e.repository_id = $1
                                 ORDER BY e.id
                                 LIMIT 1)
                          FROM push_subscriptions s)",
    )
    .bind(repository)
    .execute()
    .await
    .sql_context("scheduling push events")?;
    Ok(())
}

/// Returns up to `limit` events that are due for `webhook`, at most one per repository.
pub async fn due(db: &Database, webhook: &str, limit: u8) -> Result<Vec<PushEvent>> {
    db.read(
        r"/* push_events::due */
          SELECT id, repository_id, repository, push_id, version, pusher, commands, truncated,
                 created_at, failures
            FROM push_events
           WHERE webhook = $1 AND due_at <= (SELECT now FROM clock)
           ORDER BY due_at, id
           LIMIT $2",
    )
    .bind(webhook)
    .bind(i64::from(limit))
    .fetch_all()
    .await
    .sql_context("reading due push events")
}

/// Deletes a delivered event and makes the next one of its repository due. Idempotent.
pub async fn acknowledge(db: &Database, event: &PushEvent) -> Result<()> {
    retry_conflicts(|| try_acknowledge(db, event)).await
}

async fn try_acknowledge(db: &Database, event: &PushEvent) -> Result<()> {
    // Pushes must not wait for this commit's sync. Losing it only repeats a delivery.
    let mut tx = Tx::begin_non_durable(db).await?;
    lock(&mut tx, event.repository_id).await?;
    tx.query(
        r"/* push_events::acknowledge */
          DELETE FROM push_events
           WHERE id = $1 AND created_at = $2",
    )
    .bind(event.id)
    .bind(event.created_at)
    .execute()
    .await
    .sql_context("deleting a delivered push event")?;
    mark_first_due(&mut tx, event.repository_id).await?;
    tx.commit().await
}

/// Records a failed delivery and makes the event due again after `delay`.
pub async fn defer(db: &Database, event: &PushEvent, error: &str, delay: Duration) -> Result<()> {
    db.write(
        r"/* push_events::defer */
          UPDATE push_events
             SET failures = failures + 1,
                 error = $2,
                 due_at = (SELECT now FROM clock) + $3
           WHERE id = $1 AND due_at IS NOT NULL",
    )
    .bind(event.id)
    .bind(error)
    .bind(Millis::from(delay))
    .execute()
    .await
    .sql_context("recording a failed delivery")?;
    Ok(())
}
