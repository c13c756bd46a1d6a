//! Debug rules. Expired rows are ignored, and deleted when a rule is added.

use super::transaction::{Tx, within};
use super::{Database, DatabaseError, Result, SqlContext, on};
use trued_model::Timestamp;
use trued_model::debug_rule::{DebugRule, DebugRuleDefinition};

/// Maximum number of rules. Routers compare every read with all of them.
const MAX_RULES: i64 = 16;

/// Returns the rules that have not expired, oldest first.
///
/// # Errors
/// Fails on a database error.
pub async fn current(db: &Database) -> Result<Vec<DebugRule>> {
    let rows: Vec<(i64, String, Timestamp, String, String)> = on!(db, p => sqlx::query_as(
        "/* debug_rules::current */ SELECT id, definition, expires_at, set_by, reason \
         FROM debug_rules WHERE expires_at > (SELECT now FROM clock) ORDER BY id",
    )
    .fetch_all(p).await)
    .sql_context("reading debug rules")?;
    // A row that was edited by hand must not disable the other rules.
    let valid = rows.into_iter().filter_map(|(id, definition, expires_at, set_by, reason)| {
        let definition = serde_json::from_str(&definition).ok()?;
        Some(DebugRule { id, definition, expires_at, set_by, reason })
    });
    Ok(valid.collect())
}

/// Adds a rule and returns its ID.
///
/// # Errors
/// Fails if the maximum number of rules exists, or on a database error.
pub async fn add(
    db: &Database,
    definition: &DebugRuleDefinition,
    expires_at: Timestamp,
    set_by: &str,
    reason: &str,
) -> Result<i64> {
    let definition = serde_json::json!(definition).to_string();
    let mut tx = Tx::begin(db).await?;
    within!(&mut tx, c => sqlx::query(
        "/* debug_rules::prune */ DELETE FROM debug_rules \
         WHERE expires_at <= (SELECT now FROM clock)",
    )
    .execute(c).await.map(drop))
    .sql_context("pruning debug rules")?;
    let id: Option<i64> = within!(&mut tx, c => sqlx::query_scalar(
        "/* debug_rules::add */ INSERT INTO debug_rules (definition, expires_at, set_by, reason) \
         SELECT $1, $2, $3, $4 WHERE (SELECT count(*) FROM debug_rules) < $5 RETURNING id",
    )
    .bind(definition.as_str()).bind(expires_at).bind(set_by).bind(reason).bind(MAX_RULES)
    .fetch_optional(c).await)
    .sql_context("adding a debug rule")?;
    let Some(id) = id else {
        return Err(DatabaseError::Rejected(format!(
            "the limit of {MAX_RULES} debug rules is reached; remove one first"
        )));
    };
    tx.commit().await?;
    Ok(id)
}

/// Deletes a rule, if it exists.
///
/// # Errors
/// Fails on a database error.
pub async fn remove(db: &Database, id: i64) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    within!(&mut tx, c => sqlx::query(
        "/* debug_rules::remove */ DELETE FROM debug_rules WHERE id = $1",
    )
    .bind(id).execute(c).await.map(drop))
    .sql_context("removing a debug rule")?;
    tx.commit().await
}
