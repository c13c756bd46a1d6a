//! What the content API tells a client about a repository.

use std::ops::Range;

use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::write_gate::{Configure, Permit};
use trued_model::{ByteSize, Timestamp};

use crate::engine::transaction::Tx;
use crate::storage::records;
use crate::{Database, Result};

#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct RepositorySummary {
    pub id: RepositoryId,
    pub name: String,
    pub object_format: ObjectFormat,
    pub bytes: ByteSize,
    pub created_at: Timestamp,
    pub last_pushed_at: Option<Timestamp>,
    pub is_mirror: bool,
    /// The repository that it was forked from, which may no longer exist.
    pub parent_id: Option<RepositoryId>,
    pub description: Option<String>,
}

/// Returns `None` if the repository does not exist or was removed.
pub async fn summary(db: &Database, id: RepositoryId) -> Result<Option<RepositorySummary>> {
    db.read(
        r"/* repositories::summary */
          SELECT r.id, r.name, r.object_format, r.bytes, r.created_at, r.last_pushed_at,
                 r.parent_id, r.description,
                 EXISTS (SELECT 1 FROM mirrors m WHERE m.repository_id = r.id) AS is_mirror
            FROM repositories r
           WHERE r.id = $1 AND r.removed_at IS NULL",
    )
    .bind(id)
    .fetch_optional()
    .await
}

/// Returns the first repositories whose names are in the range, in bytewise order. Omits removed
/// ones.
pub async fn summaries(
    db: &Database,
    names: &Range<String>,
    limit: u32,
) -> Result<Vec<RepositorySummary>> {
    let sql = r#"/* repositories::summaries */
        SELECT r.id, r.name, r.object_format, r.bytes, r.created_at, r.last_pushed_at,
               r.parent_id, r.description,
               EXISTS (SELECT 1 FROM mirrors m WHERE m.repository_id = r.id) AS is_mirror
          FROM repositories r
         WHERE r.name {postgres: COLLATE "C"} >= $1
           AND r.name {postgres: COLLATE "C"} < $2
           AND r.removed_at IS NULL
         ORDER BY r.name {postgres: COLLATE "C"}
         LIMIT $3"#;
    db.read(sql)
        .bind(names.start.as_str())
        .bind(names.end.as_str())
        .bind(i64::from(limit))
        .fetch_all()
        .await
}

/// Returns the direct forks of `parent` whose IDs follow `after`, by ID. Omits removed ones.
pub async fn fork_summaries(
    db: &Database,
    parent: RepositoryId,
    after: RepositoryId,
    limit: i64,
) -> Result<Vec<RepositorySummary>> {
    db.read(
        r"/* repositories::fork_summaries */
          SELECT r.id, r.name, r.object_format, r.bytes, r.created_at, r.last_pushed_at,
                 r.parent_id, r.description,
                 EXISTS (SELECT 1 FROM mirrors m WHERE m.repository_id = r.id) AS is_mirror
            FROM repositories r
           WHERE r.parent_id = $1 AND r.id > $2 AND r.removed_at IS NULL
           ORDER BY r.id
           LIMIT $3",
    )
    .bind(parent)
    .bind(after)
    .bind(limit)
    .fetch_all()
    .await
}

pub async fn set_description(
    db: &Database,
    permit: Permit<Configure>,
    description: Option<&str>,
) -> Result<()> {
    let sql = r"/* repositories::set_description */
        UPDATE repositories
           SET description = $2
         WHERE id = $1";
    let mut tx = Tx::begin(db).await?;
    tx.query(sql).bind(permit.id()).bind(description).execute().await?;
    records::mark_changed(&mut tx, &[permit.id()]).await?;
    tx.commit().await
}
