//! The requests that keep failing on each router, and those that it keeps refusing.

use trued_model::Timestamp;

use super::printable;
use crate::{Database, Result};

/// Records that the described requests keep failing on the router `name`.
pub async fn record(db: &Database, name: &str, failure: &str) -> Result<()> {
    db.write(
        r"/* request_failures::record */
          UPDATE components
             SET failure = $2, failing_at = (SELECT now FROM clock)
           WHERE name = $1 AND revoked_at IS NULL",
    )
    .bind(name)
    .bind(printable(failure))
    .execute()
    .await?;
    Ok(())
}

/// Returns up to 1,000 failures that routers reported after `since`, each as `ROUTER: FAILURE`.
pub async fn since(db: &Database, since: Timestamp) -> Result<Vec<String>> {
    db.read(
        r"/* request_failures::since */
          SELECT name || ': ' || failure
            FROM components
           WHERE failing_at > $1 AND revoked_at IS NULL
           ORDER BY name
           LIMIT 1000",
    )
    .bind(since)
    .scalars()
    .await
}

/// Records something about the requests of the router `name` that may well be intended.
pub async fn record_note(db: &Database, name: &str, note: &str) -> Result<()> {
    db.write(
        r"/* request_failures::record_note */
          UPDATE components
             SET note = $2, noted_at = (SELECT now FROM clock)
           WHERE name = $1 AND revoked_at IS NULL",
    )
    .bind(name)
    .bind(printable(note))
    .execute()
    .await?;
    Ok(())
}

/// Returns up to ten notes that routers still repeat, each as `ROUTER: NOTE`.
pub async fn notes(db: &Database) -> Result<Vec<String>> {
    // Routers repeat a note every five seconds.
    db.read(
        r"/* request_failures::notes */
          SELECT name || ': ' || note
            FROM components
           WHERE (SELECT now FROM clock) - noted_at BETWEEN 0 AND 20000
             AND revoked_at IS NULL
           ORDER BY name
           LIMIT 10",
    )
    .scalars()
    .await
}
