//! Stores the active repair definitions, as a fallback when a file is invalid at startup.
use super::transaction::{Tx, retrying, within};
use super::{Database, Result, SqlContext, on};
use std::collections::BTreeMap;

/// Returns the last active definitions by repair name.
///
/// # Errors
/// Fails on a database error.
pub async fn definitions(db: &Database) -> Result<BTreeMap<String, String>> {
    let rows: Vec<(String, String)> = on!(db, p => sqlx::query_as(
        "/* repairs::definitions */ SELECT repair, text FROM repair_definitions",
    )
    .fetch_all(p).await)
    .sql_context("reading repair definitions")?;
    Ok(rows.into_iter().collect())
}

/// Replaces the stored definitions. Writes nothing if they are unchanged.
///
/// # Errors
/// Fails on a database error.
pub async fn store(db: &Database, active: &BTreeMap<String, String>) -> Result<()> {
    if definitions(db).await? == *active {
        return Ok(());
    }
    retrying!(try_store(db, active).await)
}

async fn try_store(db: &Database, active: &BTreeMap<String, String>) -> Result<()> {
    let context = "storing repair definitions";
    let mut tx = Tx::begin(db).await?;
    within!(&mut tx, c => sqlx::query("/* repairs::forget */ DELETE FROM repair_definitions")
        .execute(c).await.map(drop))
    .sql_context(context)?;
    for (repair, definition) in active {
        // Another controller may have inserted the row concurrently.
        within!(&mut tx, c => sqlx::query(
            "/* repairs::store */ INSERT INTO repair_definitions (repair, text) VALUES ($1, $2) \
             ON CONFLICT (repair) DO UPDATE SET text = excluded.text",
        )
        .bind(repair).bind(definition).execute(c).await.map(drop))
        .sql_context(context)?;
    }
    tx.commit().await
}
