//! The limits because of which routers and agents reject Git clients.

use trued_model::Timestamp;

use super::printable;
use crate::{Database, Result};

/// Records that the router or agent `name` is rejecting Git clients because of the described limit.
pub async fn record(db: &Database, name: &str, saturation: &str) -> Result<()> {
    db.write(
        r"/* saturation::record */
          UPDATE components
             SET saturation = $2, saturated_at = (SELECT now FROM clock)
           WHERE name = $1 AND revoked_at IS NULL",
    )
    .bind(name)
    .bind(printable(saturation))
    .execute()
    .await?;
    Ok(())
}

/// Returns the name and the limit of up to 1,000 components that reported saturation after `since`,
/// ordered by name.
pub async fn since(db: &Database, since: Timestamp) -> Result<Vec<(String, String)>> {
    db.read(
        r"/* saturation::since */
          SELECT name, saturation
            FROM components
           WHERE saturated_at > $1 AND revoked_at IS NULL
           ORDER BY name
           LIMIT 1000",
    )
    .bind(since)
    .fetch_all()
    .await
}
