//! Why components cannot use their object stores, Redis or the recovery key.

use trued_model::Timestamp;

use super::printable;
use crate::{Database, Result};

/// Why a component cannot use each of the dependencies that it can run without. `None` means that
/// the dependency works, or that the component does not use it.
#[derive(Debug, Clone, Default, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct DependencyErrors {
    pub component: String,
    /// The error of the store at `lfs.url`.
    pub lfs_store: Option<String>,
    /// The error of the store at `backup.url`.
    pub backup_store: Option<String>,
    /// The error of the server at `redis.url`.
    pub redis: Option<String>,
    /// Why `recovery.key_file` does not provide the fleet's key.
    pub recovery_key: Option<String>,
}

/// Replaces a component's errors. Writes nothing if they are unchanged.
pub async fn record(db: &Database, errors: &DependencyErrors) -> Result<()> {
    db.write(
        r"/* dependency_errors::record */
          UPDATE components
             SET lfs_store_error = $2, backup_store_error = $3, redis_error = $4,
                 recovery_key_error = $5
           WHERE id = $1
             AND (lfs_store_error IS DISTINCT FROM CAST($2 AS TEXT)
                  OR backup_store_error IS DISTINCT FROM CAST($3 AS TEXT)
                  OR redis_error IS DISTINCT FROM CAST($4 AS TEXT)
                  OR recovery_key_error IS DISTINCT FROM CAST($5 AS TEXT))",
    )
    .bind(&errors.component)
    .bind(errors.lfs_store.as_deref().map(printable))
    .bind(errors.backup_store.as_deref().map(printable))
    .bind(errors.redis.as_deref().map(printable))
    .bind(errors.recovery_key.as_deref().map(printable))
    .execute()
    .await?;
    Ok(())
}

/// Returns up to 1,000 components that have an error and sent a heartbeat after `since`, ordered by
/// ID.
pub async fn since(db: &Database, since: Timestamp) -> Result<Vec<DependencyErrors>> {
    db.read(
        r"/* dependency_errors::since */
          SELECT id AS component, lfs_store_error AS lfs_store,
                 backup_store_error AS backup_store, redis_error AS redis,
                 recovery_key_error AS recovery_key
            FROM components
           WHERE seen_at > $1
             AND revoked_at IS NULL
             AND COALESCE(lfs_store_error, backup_store_error, redis_error, recovery_key_error)
                 IS NOT NULL
           ORDER BY id
           LIMIT 1000",
    )
    .bind(since)
    .fetch_all()
    .await
}
