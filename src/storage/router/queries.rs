//! Queries that a read can do without.

use std::time::Duration;

use tokio::time::timeout;
use trued_db::Database;

/// A database that takes longer counts as down.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns `None` if the database is down, fails or is slow.
pub(crate) async fn quickly<T>(
    db: &Database,
    query: impl Future<Output = trued_db::Result<T>>,
) -> Option<T> {
    if db.health().is_down() {
        return None;
    }
    timeout(QUERY_TIMEOUT, query).await.ok()?.ok()
}
