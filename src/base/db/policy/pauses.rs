//! Goal pauses and health check mutes. Expired entries are ignored until they are deleted.

use serde::{Deserialize, Serialize};
use trued_model::Timestamp;

use crate::audit::PendingAuditEntry;
use crate::engine::transaction::Tx;
use crate::engine::values::Strings;
use crate::{Database, Result, SqlContext};

/// An active pause or mute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, sqlx_macros::FromRow)]
pub struct Pause {
    /// `goal:<name>` for a paused goal, `health:<CODE>` for a muted health code, or
    /// `health:GOAL_UNMET:<name>` for a muted unmet-goal warning.
    pub name: String,
    pub actor: String,
    pub reason: String,
    /// Expiry time, or `None` if it lasts until an operator ends it.
    pub until: Option<Timestamp>,
    pub at: Timestamp,
}

impl Pause {
    /// Returns the goal name, if this pauses a goal.
    pub fn goal(&self) -> Option<&str> {
        self.name.strip_prefix("goal:")
    }

    /// Returns the health code, if this is a mute.
    pub fn code(&self) -> Option<&str> {
        self.name.strip_prefix("health:")
    }
}

/// Returns the key for pausing a goal.
pub fn goal_key(goal: &str) -> String {
    format!("goal:{goal}")
}

/// Returns the key for muting a health code.
pub fn health_code_key(code: &str) -> String {
    format!("health:{code}")
}

/// Returns the active pauses and mutes, ordered by name. The limit of 10,000 rows is only a
/// safeguard.
pub async fn all(db: &Database) -> Result<Vec<Pause>> {
    db.read(
        r"/* pauses::all */
          SELECT name, actor, reason, until, at
            FROM pauses
           WHERE until IS NULL OR until > (SELECT now FROM clock)
           ORDER BY name
           LIMIT 10000",
    )
    .fetch_all()
    .await
    .sql_context("reading pauses")
}

/// Creates or replaces a pause.
pub async fn put(
    db: &Database,
    name: &str,
    actor: &str,
    reason: &str,
    until: Option<Timestamp>,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    delete_expired(&mut tx).await?;
    // Without a `WHERE` clause, SQLite would parse `ON CONFLICT` as a join condition.
    tx.query(
        r"/* pauses::put */
          INSERT INTO pauses (name, actor, reason, until, at)
          SELECT $1, $2, $3, CAST($4 AS BIGINT), now
            FROM clock
           WHERE true
              ON CONFLICT (name) DO UPDATE
             SET actor = excluded.actor,
                 reason = excluded.reason,
                 until = excluded.until,
                 at = excluded.at",
    )
    .bind(name)
    .bind(actor)
    .bind(reason)
    .bind(until)
    .execute()
    .await
    .sql_context("storing a pause or mute")?;
    tx.commit().await
}

async fn delete_expired(tx: &mut Tx) -> Result<()> {
    tx.query(
        r"/* pauses::delete_expired */
          DELETE FROM pauses
           WHERE until <= (SELECT now FROM clock)",
    )
    .execute()
    .await
    .sql_context("deleting expired pauses")?;
    Ok(())
}

/// Ends a pause. Returns whether it existed.
pub async fn end(db: &Database, name: &str) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let deleted = tx
        .query(
            r"/* pauses::end */
              DELETE FROM pauses
               WHERE name = $1",
        )
        .bind(name)
        .execute()
        .await
        .sql_context("ending a pause")?;
    tx.commit_if_changed(deleted).await
}

/// Deletes the pauses and warning mutes of these goals.
pub(crate) async fn delete_for_goals(tx: &mut Tx, goals: &Strings) -> Result<()> {
    // Expired entries go first, so that they get no audit entry.
    delete_expired(tx).await?;
    // `substr` removes the prefix that `LIKE` matched, which leaves the goal's name.
    let sql = tx.engine().sql(
        r"/* pauses::delete_for_goals, sqlite */
          DELETE FROM pauses
           WHERE (name LIKE 'goal:%' AND substr(name, 6) IN (SELECT value FROM json_each($1)))
              OR (name LIKE 'health:GOAL_UNMET:%'
                  AND substr(name, 19) IN (SELECT value FROM json_each($1)))
          RETURNING name, actor, reason, until, at",
        r"/* pauses::delete_for_goals, postgres */
          DELETE FROM pauses
           WHERE (name LIKE 'goal:%' AND substr(name, 6) = ANY($1))
              OR (name LIKE 'health:GOAL_UNMET:%' AND substr(name, 19) = ANY($1))
          RETURNING name, actor, reason, until, at",
    );
    let deleted: Vec<Pause> = tx
        .query(sql)
        .bind(goals)
        .fetch_all()
        .await
        .sql_context("deleting pauses of removed goals")?;

    for pause in deleted {
        let (action, subject) = match pause.code() {
            Some(code) => ("health.unmute", code),
            None => ("goal.resume", pause.goal().unwrap_or_default()),
        };
        PendingAuditEntry::for_removed_goal(action, subject, serde_json::json!({ "was": pause }))
            .insert(tx)
            .await?;
    }
    Ok(())
}
