//! Looks up whether a storage limit refuses growth. A push learns that from its
//! [state](crate::serving::pushes::state) instead.

use trued_model::finding::Subject;
use trued_model::id::RepositoryId;
use trued_model::published::owner_of;
use trued_model::storage_limit::GrowthRefusal;

use crate::engine::transaction::Tx;
use crate::engine::values::Strings;
use crate::{Database, Result};

/// Returns why the repository may not grow, because of its own finding or that of its owner.
pub async fn of_repository(db: &Database, id: RepositoryId) -> Result<Option<GrowthRefusal>> {
    let sql = r"/* storage_limits::of_repository */
        SELECT reason
          FROM repository_refusals
         WHERE repository_id = $1";
    let reason: Option<Option<String>> = db.read(sql).bind(id).optional_scalar().await?;
    Ok(reason.flatten().as_deref().map(GrowthRefusal::new))
}

/// Returns why the owner of a repository name may not get another repository.
pub async fn of_new_name(db: &Database, name: &str) -> Result<Option<GrowthRefusal>> {
    let sql = r"/* storage_limits::of_new_name */
        SELECT min((SELECT COALESCE(n.reason, n.goal)
                      FROM findings n
                     WHERE n.goal = l.goal AND n.subject = $1))
          FROM storage_limits l";
    let subject = Subject::Owner(owner_of(name).to_owned()).to_string();
    let reason: Option<String> = db.read(sql).bind(&subject).scalar().await?;
    Ok(reason.as_deref().map(GrowthRefusal::new))
}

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
