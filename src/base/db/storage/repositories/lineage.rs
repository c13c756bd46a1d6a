//! What operators are shown about a repository's parent and its forks.

use trued_model::id::RepositoryId;

use super::checked_ids;
use crate::{Database, Result};

/// Returns the repository that `id` was forked from, which may no longer exist.
pub async fn parent_of(db: &Database, id: RepositoryId) -> Result<Option<RepositoryId>> {
    let row: Option<(Option<RepositoryId>,)> = db
        .read(
            r"/* repositories::parent_of */
              SELECT parent_id
                FROM repositories
               WHERE id = $1",
        )
        .bind(id)
        .fetch_optional()
        .await?;
    Ok(row.and_then(|(parent,)| parent))
}

/// A fork, or a fork of a fork.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct Descendant {
    pub id: RepositoryId,
    /// The last name, if it was removed.
    pub name: String,
    pub is_removed: bool,
}

/// Returns at most `limit` descendants of `id`, the nearest first. Removed ones are included,
/// because they still have their objects. The forks of a purged one are not found.
pub async fn descendants(db: &Database, id: RepositoryId, limit: usize) -> Result<Vec<Descendant>> {
    let mut found = Vec::new();
    let mut parents = vec![id];
    while !parents.is_empty() && found.len() < limit {
        let mut children = children_of(db, &parents, limit - found.len()).await?;
        children.sort_by_key(|child| child.id);
        parents = children.iter().map(|child| child.id).collect();
        found.extend(children);
    }
    Ok(found)
}

async fn children_of(
    db: &Database,
    parents: &[RepositoryId],
    limit: usize,
) -> Result<Vec<Descendant>> {
    let parents = checked_ids(parents)?;
    let sql = r"/* repositories::children_of */
        SELECT id, COALESCE(removed_name, name) AS name, removed_at IS NOT NULL AS is_removed
          FROM repositories
         WHERE parent_id {IN $1} AND parent_id IS NOT NULL
         LIMIT $2";
    db.read(sql).bind(&parents).bind(i64::try_from(limit).unwrap_or(i64::MAX)).fetch_all().await
}
