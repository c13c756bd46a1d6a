//! Fleet-wide settings that operators change at run time. They are read at every use, never cached.

use super::transaction::{Tx, within};
use super::values::to_u32;
use super::{Database, Result, SqlContext, on};

/// Returns the replication factor of new repositories that do not request one.
///
/// # Errors
/// Fails on a database error.
pub async fn default_replication_factor(db: &Database) -> Result<u32> {
    let replication_factor = on!(db, p => sqlx::query_scalar(
        "/* fleet_settings::default_replication_factor */ SELECT default_replication_factor \
         FROM fleet_settings WHERE id = 1",
    )
    .fetch_one(p).await)
    .sql_context("reading the default replication factor")?;
    to_u32(replication_factor, "default replication factor")
}

/// Sets the default replication factor. Existing repositories and started imports keep theirs.
///
/// # Errors
/// Fails if the schema does not allow the value, or on a database error.
pub async fn set_default_replication_factor(db: &Database, replication_factor: u32) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    within!(&mut tx, c => sqlx::query(
        "/* fleet_settings::set_default_replication_factor */ UPDATE fleet_settings \
         SET default_replication_factor = $1 WHERE id = 1",
    )
    .bind(i64::from(replication_factor)).execute(c).await.map(drop))
    .sql_context("setting the default replication factor")?;
    tx.commit().await
}
