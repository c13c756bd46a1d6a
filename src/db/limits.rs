//! Runtime overrides of limits. The table is small and is read in every dispatch round.
use super::transaction::{Tx, retrying, within};
use super::{Database, Result, SqlContext, on};
use sqlx::types::Json;
use trued_model::Timestamp;

/// One overridden limit.
#[derive(Debug, Clone, PartialEq, Eq, sqlx::FromRow)]
pub struct LimitOverride {
    /// `REPAIR.KEY`, or `fleet.in_flight`.
    pub name: String,
    /// The override value.
    pub value: i64,
    /// The operator who set it.
    pub actor: String,
    /// When it was set.
    pub at: Timestamp,
    /// The reason given.
    pub reason: Option<String>,
}

/// Returns all overrides, ordered by name.
///
/// # Errors
/// Fails on a database error.
pub async fn all(db: &Database) -> Result<Vec<LimitOverride>> {
    on!(db, p => sqlx::query_as(
        "/* limits::all */ SELECT name, value, actor, at, reason FROM limits ORDER BY name",
    )
    .fetch_all(p).await)
    .sql_context("reading limit overrides")
}

/// Overrides a limit, or restores the file's value if `value` is `None`. Audited in the same
/// transaction. Returns `false` if nothing changed.
///
/// # Errors
/// Fails on a database error.
pub async fn set(
    db: &Database,
    name: &str,
    value: Option<i64>,
    actor: &str,
    reason: &str,
) -> Result<bool> {
    retrying!(try_set(db, name, value, actor, reason).await)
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
    let old: Option<i64> = within!(&mut tx, c => sqlx::query_scalar(
        "/* limits::one */ SELECT value FROM limits WHERE name = $1",
    )
    .bind(name).fetch_optional(c).await)
    .sql_context(context)?;
    if old == value {
        return Ok(false);
    }
    match value {
        Some(value) => within!(&mut tx, c => sqlx::query(
            "/* limits::set */ INSERT INTO limits (name, value, actor, at, reason) \
             SELECT $1, $2, $3, now, $4 FROM clock WHERE true ON CONFLICT (name) DO UPDATE \
             SET value = excluded.value, actor = excluded.actor, at = excluded.at, reason = \
             excluded.reason",
        )
        .bind(name).bind(value).bind(actor).bind(reason).execute(c).await.map(drop)),
        None => within!(&mut tx, c => sqlx::query("/* limits::unset */ DELETE FROM limits WHERE name = $1")
            .bind(name).execute(c).await.map(drop)),
    }
    .sql_context(context)?;
    let detail = serde_json::json!({ "old": old, "new": value });
    within!(&mut tx, c => sqlx::query(
        "/* limits::audit */ INSERT INTO audit_log (at, actor, action, subject, reason, detail) \
         SELECT now, $1, 'limit.set', $2, $3, $4 FROM clock",
    )
    .bind(actor).bind(name).bind(reason).bind(Json(&detail)).execute(c).await.map(drop))
    .sql_context(context)?;
    tx.commit().await?;
    Ok(true)
}
