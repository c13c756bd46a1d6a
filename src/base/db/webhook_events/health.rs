//! Records changes of the fleet's health.

use trued_model::event::{FleetEvent, FleetEventKind};

use super::{Audience, insert};
use crate::engine::transaction::Tx;
use crate::{Database, Result};

/// Returns whether any webhook gets changes of health.
pub async fn has_subscribers(db: &Database) -> Result<bool> {
    db.read(
        r"/* webhook_events::wants_health */
          SELECT EXISTS (SELECT 1
                           FROM webhook_subscriptions
                          WHERE event = 'health')",
    )
    .scalar()
    .await
}

/// Adds an event with the message `text`, unless the last one had the same level and codes.
pub async fn announce(db: &Database, level: &str, codes: &[String], text: &str) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    let changed = tx
        .query(
            r"/* webhook_events::announce_health */
              UPDATE fleet_settings
                 SET announced_health = $1
               WHERE id = 1 AND announced_health <> $1",
        )
        .bind(format!("{level} {}", codes.join(" ")).trim_end())
        .execute()
        .await?;
    let kind = FleetEventKind::Health;
    if changed > 0
        && let Some(audience) = Audience::of(&mut tx, kind, None).await?
    {
        let event = FleetEvent {
            level: Some(level.to_owned()),
            codes: Some(codes.to_vec()),
            ..FleetEvent::new(kind, audience.now, text)
        };
        insert(&mut tx, &audience.webhooks, event).await?;
    }
    tx.commit().await
}
