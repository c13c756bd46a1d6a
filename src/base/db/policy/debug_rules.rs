//! Debug rules. Expired rows are ignored, and deleted when a rule is added.

use trued_model::Timestamp;
use trued_model::debug_rule::{DebugRule, DebugRuleDefinition};

use crate::engine::transaction::Tx;
use crate::{Database, DatabaseError, Result, SqlContext};

/// Maximum number of rules. Routers compare every read with all of them. The limit is deliberately
/// approximate: on PostgreSQL, concurrent inserts do not count each other and can exceed it.
const MAX_RULES: i64 = 16;

/// A [`DebugRule`] whose definition is still JSON text.
#[derive(sqlx_macros::FromRow)]
struct DebugRuleRow {
    id: i64,
    definition: String,
    expires_at: Timestamp,
    set_by: String,
    reason: String,
}

impl DebugRuleRow {
    fn decode(self) -> Option<DebugRule> {
        let Self { id, definition, expires_at, set_by, reason } = self;
        let definition = serde_json::from_str(&definition)
            .inspect_err(|error| tracing::warn!(id, %error, "ignoring an invalid debug rule"))
            .ok()?;
        Some(DebugRule { id, definition, expires_at, set_by, reason })
    }
}

/// Returns the rules that have not expired, oldest first.
pub async fn current(db: &Database) -> Result<Vec<DebugRule>> {
    let rows: Vec<DebugRuleRow> = db
        .read(
            r"/* debug_rules::current */
              SELECT id, definition, expires_at, set_by, reason
                FROM debug_rules
               WHERE expires_at > (SELECT now FROM clock)
               ORDER BY id",
        )
        .fetch_all()
        .await
        .sql_context("reading debug rules")?;
    // A row that was edited by hand must not disable the other rules.
    Ok(rows.into_iter().filter_map(DebugRuleRow::decode).collect())
}

fn limit_reached() -> DatabaseError {
    DatabaseError::Rejected(format!(
        "the limit of {MAX_RULES} debug rules is reached; remove one first"
    ))
}

/// Fails as [`add`] would if the maximum number of rules exists.
pub async fn check_limit(db: &Database) -> Result<()> {
    let count: i64 = db
        .read(
            r"/* debug_rules::check_limit */
              SELECT count(*)
                FROM debug_rules
               WHERE expires_at > (SELECT now FROM clock)",
        )
        .scalar()
        .await
        .sql_context("counting debug rules")?;
    if count < MAX_RULES { Ok(()) } else { Err(limit_reached()) }
}

/// Adds a rule and returns its ID.
///
/// # Errors
/// Fails if the maximum number of rules exists.
pub async fn add(
    db: &Database,
    definition: &DebugRuleDefinition,
    expires_at: Timestamp,
    set_by: &str,
    reason: &str,
) -> Result<i64> {
    let definition = serde_json::json!(definition).to_string();
    let mut tx = Tx::begin(db).await?;
    tx.query(
        r"/* debug_rules::delete_expired */
          DELETE FROM debug_rules
           WHERE expires_at <= (SELECT now FROM clock)",
    )
    .execute()
    .await
    .sql_context("expiring debug rules")?;

    let id: Option<i64> = tx
        .query(
            r"/* debug_rules::add */
              INSERT INTO debug_rules (definition, expires_at, set_by, reason)
              SELECT $1, $2, $3, $4
               WHERE (SELECT count(*) FROM debug_rules) < $5
              RETURNING id",
        )
        .bind(definition.as_str())
        .bind(expires_at)
        .bind(set_by)
        .bind(reason)
        .bind(MAX_RULES)
        .optional_scalar()
        .await
        .sql_context("adding a debug rule")?;
    let id = id.ok_or_else(limit_reached)?;
    tx.commit().await?;
    Ok(id)
}

/// Deletes a rule. Returns whether it existed.
pub async fn remove(db: &Database, id: i64) -> Result<bool> {
    // Only a transaction writes the handle's audit entries.
    let mut tx = Tx::begin(db).await?;
    let deleted = tx
        .query(
            r"/* debug_rules::remove */
              DELETE FROM debug_rules
               WHERE id = $1",
        )
        .bind(id)
        .execute()
        .await
        .sql_context("removing a debug rule")?;
    tx.commit_if_changed(deleted).await
}
