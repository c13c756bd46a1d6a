//! Runtime overrides of limits. The table is small and is read in every dispatch round.

use trued_model::Timestamp;

use crate::audit::{AuditEvent, PendingAuditEntry};
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::{Database, Result, SqlContext, fleet_settings};

#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct LimitOverride {
    /// `REPAIR.KEY`, or `fleet.in_flight`.
    pub name: String,
    pub value: i64,
    pub actor: String,
    pub at: Timestamp,
    pub reason: Option<String>,
}

/// Returns all overrides, ordered by name.
pub async fn all(db: &Database) -> Result<Vec<LimitOverride>> {
    db.read(
        r"/* limits::all */
          SELECT name, value, actor, at, reason
            FROM limits
           ORDER BY name",
    )
    .fetch_all()
    .await
    .sql_context("reading limit overrides")
}

/// Overrides a limit, or restores the file's value if `value` is `None`. Audited in the same
/// transaction. Returns `false` if nothing changed.
pub async fn set(
    db: &Database,
    name: &str,
    value: Option<i64>,
    actor: &str,
    reason: &str,
) -> Result<bool> {
    retry_conflicts(|| try_set(db, name, value, actor, reason)).await
}

async fn try_set(
    db: &Database,
    name: &str,
    value: Option<i64>,
    actor: &str,
    reason: &str,
) -> Result<bool> {
    let context = "setting a limit";
    let mut tx = Tx::begin(db).await?;
    // Serializes changes, so that each audit entry has the value that it replaced.
    fleet_settings::lock(&mut tx).await?;
    let old: Option<i64> = tx
        .query(
            r"/* limits::current_value */
              SELECT value
                FROM limits
               WHERE name = $1",
        )
        .bind(name)
        .optional_scalar()
        .await
        .sql_context(context)?;
    if old == value {
        return Ok(false);
    }

    // Without a `WHERE` clause, SQLite would parse `ON CONFLICT` as a join condition.
    let change = match value {
        Some(value) => tx
            .query(
                r"/* limits::set */
                  INSERT INTO limits (name, value, actor, at, reason)
                  SELECT $1, $2, $3, now, $4
                    FROM clock
                   WHERE true
                      ON CONFLICT (name) DO UPDATE
                     SET value = excluded.value,
                         actor = excluded.actor,
                         at = excluded.at,
                         reason = excluded.reason",
            )
            .bind(name)
            .bind(value)
            .bind(actor)
            .bind(reason),
        None => tx
            .query(
                r"/* limits::unset */
                  DELETE FROM limits
                   WHERE name = $1",
            )
            .bind(name),
    };
    change.execute().await.sql_context(context)?;

    let detail = serde_json::json!({ "old": old, "new": value });
    let event =
        AuditEvent { actor, action: "limit.set", subject: name, reason: Some(reason), detail };
    PendingAuditEntry::from(&event).insert(&mut tx).await?;
    tx.commit().await?;
    Ok(true)
}
