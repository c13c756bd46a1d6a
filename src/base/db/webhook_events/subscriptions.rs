//! The kinds of event that each webhook gets. They are stored because routers and workers record
//! events without knowing the controllers' configuration.

use sqlx::types::Json;
use trued_model::event::{EventQueue, FleetEventKind, GoalFilter};

use crate::engine::transaction::{Transactional, Tx};
use crate::{Database, Result};

/// Returns the name of the lease that the controller holds while it delivers to `webhook`.
pub fn lease_name(webhook: &str, queue: EventQueue) -> String {
    format!("webhook:{webhook}:{queue}")
}

/// Records events of these kinds for `webhook` from now on, and no others of the same queues. The
/// webhook's other queues stay subscribed, so that a missing configuration loses nothing.
pub async fn subscribe(
    db: &Database,
    webhook: &str,
    kinds: &[FleetEventKind],
    filter: &GoalFilter,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    for &kind in FleetEventKind::ALL {
        if kinds.contains(&kind) {
            tx.query(
                r"/* webhook_events::subscribe */
                  INSERT INTO webhook_subscriptions (webhook, event, queue, goal_filter)
                  VALUES ($1, $2, $3, $4)
                      ON CONFLICT (webhook, event) DO UPDATE
                     SET goal_filter = excluded.goal_filter
                   WHERE webhook_subscriptions.goal_filter <> excluded.goal_filter",
            )
            .bind(webhook)
            .bind(kind)
            .bind(kind.queue())
            .bind(Json(filter))
            .execute()
            .await?;
        } else if kinds.iter().any(|wanted| wanted.queue() == kind.queue()) {
            tx.query(
                r"/* webhook_events::drop_kind */
                  DELETE FROM webhook_subscriptions
                   WHERE webhook = $1 AND event = $2",
            )
            .bind(webhook)
            .bind(kind)
            .execute()
            .await?;
        }
    }
    tx.commit().await
}

/// The state of one queue of a webhook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct SubscriptionStatus {
    /// Whether events are recorded for the webhook.
    pub subscribed: bool,
    /// Whether a controller is delivering them.
    pub active: bool,
    pub undelivered: i64,
}

/// Returns the state of a subscription, which need not exist.
pub async fn status(db: &Database, webhook: &str, queue: EventQueue) -> Result<SubscriptionStatus> {
    let lease = lease_name(webhook, queue);
    db.read(
        r"/* webhook_events::status */
          SELECT EXISTS (SELECT 1
                           FROM webhook_subscriptions
                          WHERE webhook = $1 AND queue = $3) AS subscribed,
                 EXISTS (SELECT 1
                           FROM leases
                          WHERE name = $2 AND until > (SELECT now FROM clock)) AS active,
                 (SELECT count(*)
                    FROM webhook_events
                   WHERE webhook = $1 AND queue = $3) AS undelivered",
    )
    .bind(webhook)
    .bind(&lease)
    .bind(queue)
    .fetch_one()
    .await
}

/// Ends a subscription and deletes its events in batches. If interrupted, call it again.
pub async fn unsubscribe(db: &dyn Transactional, webhook: &str, queue: EventQueue) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    tx.query(
        r"/* webhook_events::unsubscribe */
          DELETE FROM webhook_subscriptions
           WHERE webhook = $1 AND queue = $2",
    )
    .bind(webhook)
    .bind(queue)
    .execute()
    .await?;
    tx.commit().await?;
    loop {
        // Batches of 5,000 keep each write short. They go in descending order, so that a partly
        // deleted queue keeps its due row.
        let deleted = db
            .unaudited()
            .write(
                r"/* webhook_events::discard */
                  DELETE FROM webhook_events
                   WHERE id IN (SELECT id
                                  FROM webhook_events
                                 WHERE webhook = $1 AND queue = $2
                                 ORDER BY repository_id DESC, id DESC
                                 LIMIT 5000)",
            )
            .bind(webhook)
            .bind(queue)
            .execute()
            .await?;
        if deleted == 0 {
            return Ok(());
        }
    }
}
