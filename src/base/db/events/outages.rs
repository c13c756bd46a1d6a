//! Keeps the events of fileservers in step with their stored health.

use trued_model::event::EventKind;

use super::Condition;
use crate::Result;
use crate::engine::transaction::Tx;

/// Begins and ends outages. Call it in each transaction that changes a fileserver's health.
pub(crate) async fn update(tx: &mut Tx) -> Result<()> {
    // A fileserver without a root has not finished joining.
    let sql = r"/* events::outages */
        SELECT f.name AS subject,
               CASE WHEN f.health = 'offline' THEN 'offline' ELSE 'empty' END AS event,
               'replicas affected: ' || (SELECT CAST(COALESCE(sum(c.value), 0) AS BIGINT)
                                           FROM counters c
                                          WHERE c.name = 'replicas@' || f.id) AS message
          FROM fileservers f
         WHERE (f.health = 'offline' OR f.empty_since IS NOT NULL)
           AND f.root_id IS NOT NULL
           AND f.intent <> 'retire'";
    let current: Vec<Condition> = tx.query(sql).fetch_all().await?;
    super::replace(tx, EventKind::Fileserver, &current).await
}
