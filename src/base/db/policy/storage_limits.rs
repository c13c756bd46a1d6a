//! Records which goals are storage limits. The [gate](crate::write_gate) reads their findings.

use crate::engine::transaction::Tx;
use crate::engine::values::Strings;
use crate::{Database, Result};

/// Returns the goals whose findings refuse growth now.
pub async fn in_force(db: &Database) -> Result<Vec<String>> {
    let sql = r"/* storage_limits::in_force */
        SELECT goal
          FROM storage_limits";
    db.read(sql).scalars().await
}

/// Whether the goal is a storage limit, even if it is paused or its circuit breaker is tripped.
pub(crate) async fn is_registered(tx: &mut Tx, goal: &str) -> Result<bool> {
    let sql = r"/* storage_limits::is_registered */
        SELECT EXISTS (SELECT 1 FROM goal_states WHERE goal = $1 AND limits_storage)";
    tx.query(sql).bind(goal).scalar().await
}

/// Makes exactly these goals the storage limits.
pub(crate) async fn register(tx: &mut Tx, goals: &[String]) -> Result<()> {
    let sql = r"/* storage_limits::register */
        UPDATE goal_states
           SET limits_storage = NOT limits_storage
         WHERE limits_storage <> (goal {IN $1})";
    let goals = Strings(goals.to_vec());
    tx.query(sql).bind(&goals).execute().await?;
    Ok(())
}
