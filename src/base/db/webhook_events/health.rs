//! Records changes of the fleet's health.

use trued_model::event::{EventKind, FleetEvent, FleetEventKind};

use super::{Audience, insert};
use crate::engine::transaction::Tx;
use crate::events::{self, Condition};
use crate::{Database, Result};

/// Makes `raised` the ongoing events of health. If that is a change, webhooks get the other values.
pub async fn record(
    db: &Database,
    raised: &[Condition],
    level: &str,
    codes: &[String],
    text: &str,
) -> Result<()> {
    if !events::differs(db, EventKind::Health, raised).await? {
        return Ok(());
    }
    let mut tx = Tx::begin(db).await?;
    events::replace(&mut tx, EventKind::Health, raised).await?;
    let kind = FleetEventKind::Health;
    if let Some(audience) = Audience::of(&mut tx, kind, None).await? {
        let event = FleetEvent {
            level: Some(level.to_owned()),
            codes: Some(codes.to_vec()),
            ..FleetEvent::new(kind, audience.now, text)
        };
        insert(&mut tx, &audience.webhooks, event).await?;
    }
    tx.commit().await
}
