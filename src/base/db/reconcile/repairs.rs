//! Stores the active repair definitions, as a fallback when a file is invalid at startup.

use std::collections::BTreeMap;

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::{Database, Result, SqlContext};

/// Returns the last active definitions by repair name.
pub async fn definitions(db: &Database) -> Result<BTreeMap<String, String>> {
    let rows: Vec<(String, String)> = db
        .read(
            r"/* repairs::definitions */
              SELECT repair, text
                FROM repair_definitions",
        )
        .fetch_all()
        .await
        .sql_context("reading repair definitions")?;
    Ok(rows.into_iter().collect())
}

/// Replaces the stored definitions. Writes nothing if they are unchanged.
pub async fn store(db: &Database, active: &BTreeMap<String, String>) -> Result<()> {
    if definitions(db).await? == *active {
        return Ok(());
    }
    retry_conflicts(|| try_store(db, active)).await
}

async fn try_store(db: &Database, active: &BTreeMap<String, String>) -> Result<()> {
    let context = "storing repair definitions";
    let mut tx = Tx::begin(db).await?;
    tx.query("/* repairs::delete_all */ DELETE FROM repair_definitions")
        .execute()
        .await
        .sql_context(context)?;

    for (repair, definition) in active {
        // Another controller may have inserted the row concurrently.
        tx.query(
            r"/* repairs::store */
              INSERT INTO repair_definitions (repair, text)
              VALUES ($1, $2)
                  ON CONFLICT (repair) DO UPDATE
                 SET text = excluded.text",
        )
        .bind(repair)
        .bind(definition)
        .execute()
        .await
        .sql_context(context)?;
    }
    tx.commit().await
}
