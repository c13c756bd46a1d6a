//! Fleet-wide settings that operators change at run time. They are read at every use, never cached.

use crate::engine::transaction::Tx;
use crate::{Database, DatabaseError, Engine, Result, SqlContext};

/// Locks the settings row until the transaction ends, to serialize changes to rows that may not
/// exist yet. Does nothing on SQLite, where the transaction already holds the write lock.
pub(crate) async fn lock(tx: &mut Tx) -> Result<()> {
    if tx.engine() == Engine::Postgres {
        tx.query(
            r"/* fleet_settings::lock, postgres */
              SELECT id
                FROM fleet_settings
                 FOR UPDATE",
        )
        .execute()
        .await
        .sql_context("locking the fleet settings")?;
    }
    Ok(())
}

/// Returns the replication factor of new repositories that do not request one.
pub async fn default_replication_factor(db: &Database) -> Result<u32> {
    let factor: i64 = db
        .read(
            r"/* fleet_settings::default_replication_factor */
              SELECT default_replication_factor
                FROM fleet_settings
               WHERE id = 1",
        )
        .scalar()
        .await
        .sql_context("reading the default replication factor")?;
    u32::try_from(factor).map_err(|_| {
        DatabaseError::InvalidData(format!("default replication factor is out of range: {factor}"))
    })
}

/// Sets the default replication factor. Existing repositories and started imports keep theirs.
///
/// # Errors
/// Fails if the schema does not allow the value.
pub async fn set_default_replication_factor(db: &Database, replication_factor: u32) -> Result<()> {
    // Only a transaction writes the handle's audit entries.
    let mut tx = Tx::begin(db).await?;
    tx.query(
        r"/* fleet_settings::set_default_replication_factor */
          UPDATE fleet_settings
             SET default_replication_factor = $1
           WHERE id = 1",
    )
    .bind(i64::from(replication_factor))
    .execute()
    .await
    .sql_context("setting the default replication factor")?;
    tx.commit().await
}
