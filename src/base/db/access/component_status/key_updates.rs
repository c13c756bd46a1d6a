//! Failed updates of the keys that agents trust.

use trued_model::Timestamp;

use super::printable;
use crate::{Database, Result};

/// Records why an update of the trusted keys of agent `name` failed, or `None` after a success.
pub async fn record(db: &Database, name: &str, error: Option<&str>) -> Result<()> {
    db.write(
        r"/* key_updates::record */
          UPDATE components
             SET key_error = $2, key_error_at = (SELECT now FROM clock)
           WHERE id = $1",
    )
    .bind(name)
    .bind(error.map(printable))
    .execute()
    .await?;
    Ok(())
}

/// Returns the name and the error of up to 1,000 agents whose last key update failed after `since`,
/// ordered by name.
pub async fn failed_since(db: &Database, since: Timestamp) -> Result<Vec<(String, String)>> {
    db.read(
        r"/* key_updates::failed_since */
          SELECT name, key_error
            FROM components
           WHERE key_error_at > $1
             AND key_error IS NOT NULL
             AND revoked_at IS NULL
           ORDER BY name
           LIMIT 1000",
    )
    .bind(since)
    .fetch_all()
    .await
}
