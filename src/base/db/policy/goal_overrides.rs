//! Runtime overrides of goal settings. Values are opaque to this module.

use std::collections::BTreeMap;

use trued_model::Timestamp;

use crate::audit::PendingAuditEntry;
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Strings;
use crate::{Database, DatabaseError, Engine, Result, SqlContext, budgets, goals};

/// One override of a value in a goal's file.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct GoalOverride {
    pub goal: String,
    /// `mode`, `schedule`, `window`, `breaker` or `param.<name>`.
    pub name: String,
    /// The value, in the file's syntax.
    pub value: String,
    pub actor: String,
    pub reason: String,
    pub at: Timestamp,
}

/// The values of all overrides, by goal and then by name.
pub type OverrideValues = BTreeMap<String, BTreeMap<String, String>>;

/// The table is small, so the limit is only a safeguard.
const ALL: &str = r"/* goal_overrides::all */
    SELECT goal, name, value, actor, reason, at
      FROM goal_settings
     ORDER BY goal, name
     LIMIT 10000";

/// Returns the overrides, ordered by goal and name.
pub async fn all(db: &Database) -> Result<Vec<GoalOverride>> {
    db.read(ALL).fetch_all().await.sql_context("reading goal overrides")
}

/// Takes the lock that orders revisions and changes of overrides, and returns the overrides. Take
/// it before any goal's row lock. Readers do not wait for it.
pub(crate) async fn lock(tx: &mut Tx) -> Result<OverrideValues> {
    let context = "locking goal overrides";
    // Row locks would not do: a revision need not write the row of a goal that it affects, and an
    // override may have no row yet. On SQLite, the transaction already has the write lock.
    if tx.engine() == Engine::Postgres {
        let sql = r"/* goal_overrides::lock, postgres */
            LOCK TABLE goal_settings IN SHARE ROW EXCLUSIVE MODE";
        tx.query(sql).execute().await.sql_context(context)?;
    }
    let stored: Vec<GoalOverride> = tx.query(ALL).fetch_all().await.sql_context(context)?;
    let mut values = OverrideValues::new();
    for entry in stored {
        values.entry(entry.goal).or_default().insert(entry.name, entry.value);
    }
    Ok(values)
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
    upsert(&mut tx, goal, name, value, actor, reason).await?;
    tx.commit().await
}

async fn upsert(
    tx: &mut Tx,
    goal: &str,
    name: &str,
    value: &str,
    actor: &str,
    reason: &str,
) -> Result<()> {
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
    Ok(())
}

/// Removes an override. Returns whether it existed.
pub async fn remove(db: &Database, goal: &str, name: &str) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let deleted = delete(&mut tx, goal, name).await?;
    tx.commit_if_changed(deleted).await
}

async fn delete(tx: &mut Tx, goal: &str, name: &str) -> Result<u64> {
    tx.query(
        r"/* goal_overrides::remove */
          DELETE FROM goal_settings
           WHERE goal = $1 AND name = $2",
    )
    .bind(goal)
    .bind(name)
    .execute()
    .await
    .sql_context("removing a goal override")
}

/// What a change of overrides does to the goal's [allowance](crate::budgets).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AllowanceChange {
    Keep,
    /// The goal returns other rows now, which no earlier confirmation covers.
    Revoke,
    Grant(u64),
}

/// A reviewed change of one goal's overrides.
#[derive(Debug, Clone, Copy)]
pub struct OverrideChange<'a> {
    pub goal: &'a str,
    /// The revision that the review saw.
    pub revision: i64,
    /// The overrides that the review saw.
    pub before: &'a OverrideValues,
    pub set: &'a [(String, String)],
    pub unset: &'a [String],
    pub allowance: AllowanceChange,
    pub actor: &'a str,
    pub reason: &'a str,
}

impl OverrideChange<'_> {
    /// Whether the change affects what the goal repairs, and not only when.
    fn alters_repairs(&self) -> bool {
        let mut names = self.set.iter().map(|(name, _)| name).chain(self.unset);
        names.any(|name| name == "mode" || name.starts_with("param."))
    }
}

/// Applies the change in one transaction.
///
/// # Errors
/// Returns [`DatabaseError::Rejected`] if the revision or the overrides have changed since
/// the review. Two changes that are each harmless may be destructive together.
pub async fn change(db: &Database, change: OverrideChange<'_>) -> Result<()> {
    retry_conflicts(|| try_change(db, change)).await
}

async fn try_change(db: &Database, change: OverrideChange<'_>) -> Result<()> {
    let goal = change.goal;
    let mut tx = Tx::begin(db).await?;
    if !is_as_reviewed(&mut tx, change).await? {
        return Err(DatabaseError::Rejected(format!(
            "goal {goal}, an override or the revision changed during the request; try again"
        )));
    }
    budgets::lock_goal(&mut tx, goal).await?;

    for (name, value) in change.set {
        upsert(&mut tx, goal, name, value, change.actor, change.reason).await?;
    }
    for name in change.unset {
        delete(&mut tx, goal, name).await?;
    }
    if change.alters_repairs() {
        goals::mark_changed(&mut tx, goal).await?;
    }
    match change.allowance {
        AllowanceChange::Keep => {}
        AllowanceChange::Revoke => budgets::store_allowance(&mut tx, goal, None).await?,
        AllowanceChange::Grant(subjects) => budgets::grant(&mut tx, goal, subjects).await?,
    }
    tx.commit().await
}

/// Takes the [`lock`], and compares what it protects with what the review saw.
async fn is_as_reviewed(tx: &mut Tx, change: OverrideChange<'_>) -> Result<bool> {
    let stored = lock(tx).await?;
    let is_superseded: bool = tx
        .query(
            r"/* goal_overrides::is_superseded */
              SELECT EXISTS (SELECT 1 FROM revisions WHERE number > $1)",
        )
        .bind(change.revision)
        .scalar()
        .await
        .sql_context("checking for a later revision")?;
    // Other goals matter only if the review ran the query, which placement rules can restrict.
    // Switching several goals to `observe` at once must not fail.
    let is_unchanged = if change.allowance == AllowanceChange::Keep {
        stored.get(change.goal) == change.before.get(change.goal)
    } else {
        stored == *change.before
    };
    Ok(!is_superseded && is_unchanged)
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
