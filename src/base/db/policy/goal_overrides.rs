//! Runtime overrides of goal settings. Values are opaque to this module.

use trued_model::Timestamp;

use crate::audit::PendingAuditEntry;
use crate::engine::transaction::Tx;
use crate::engine::values::Strings;
use crate::{Database, Result, SqlContext};

/// One override of a value in a goal's file.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct GoalOverride {
    pub goal: String,
    /// `mode`, `schedule`, `breaker` or `param.<name>`.
    pub name: String,
    /// The value, in the file's syntax.
    pub value: String,
    pub actor: String,
    pub reason: String,
    pub at: Timestamp,
}

/// Returns the overrides, ordered by goal and name. The table is small, so the limit of 10,000 rows
/// is only a safeguard.
pub async fn all(db: &Database) -> Result<Vec<GoalOverride>> {
    db.read(
        r"/* goal_overrides::all */
          SELECT goal, name, value, actor, reason, at
            FROM goal_settings
           ORDER BY goal, name
           LIMIT 10000",
    )
    .fetch_all()
    .await
    .sql_context("reading goal overrides")
}

/// Creates or replaces an override.
pub async fn put(
    db: &Database,
    goal: &str,
    name: &str,
    value: &str,
    actor: &str,
    reason: &str,
) -> Result<()> {
    // Only a transaction writes the handle's audit entries.
    let mut tx = Tx::begin(db).await?;
    // Without a `WHERE` clause, SQLite would parse `ON CONFLICT` as a join condition.
    tx.query(
        r"/* goal_overrides::put */
          INSERT INTO goal_settings (goal, name, value, actor, reason, at)
          SELECT $1, $2, $3, $4, $5, now
            FROM clock
           WHERE true
              ON CONFLICT (goal, name) DO UPDATE
             SET value = excluded.value,
                 actor = excluded.actor,
                 reason = excluded.reason,
                 at = excluded.at",
    )
    .bind(goal)
    .bind(name)
    .bind(value)
    .bind(actor)
    .bind(reason)
    .execute()
    .await
    .sql_context("setting a goal override")?;
    tx.commit().await
}

/// Removes an override. Returns whether it existed.
pub async fn remove(db: &Database, goal: &str, name: &str) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let deleted = tx
        .query(
            r"/* goal_overrides::remove */
              DELETE FROM goal_settings
               WHERE goal = $1 AND name = $2",
        )
        .bind(goal)
        .bind(name)
        .execute()
        .await
        .sql_context("removing a goal override")?;
    tx.commit_if_changed(deleted).await
}

/// Deletes the overrides of these goals, so that a new goal with the same name does not inherit
/// them.
pub(crate) async fn delete_for_goals(tx: &mut Tx, goals: &Strings) -> Result<()> {
    let sql = tx.engine().sql(
        r"/* goal_overrides::delete_for_goals, sqlite */
          DELETE FROM goal_settings
           WHERE goal IN (SELECT value FROM json_each($1))
          RETURNING goal, name, value",
        r"/* goal_overrides::delete_for_goals, postgres */
          DELETE FROM goal_settings
           WHERE goal = ANY($1)
          RETURNING goal, name, value",
    );
    let deleted: Vec<(String, String, String)> = tx
        .query(sql)
        .bind(goals)
        .fetch_all()
        .await
        .sql_context("deleting overrides of removed goals")?;

    for (goal, name, value) in deleted {
        let detail = serde_json::json!({ "name": name, "was": value, "is": null });
        PendingAuditEntry::for_removed_goal("goal.unset", &goal, detail).insert(tx).await?;
    }
    Ok(())
}
