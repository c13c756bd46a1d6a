//! Tells the forks and imports that are running from those that were interrupted.
//!
//! The difference only decides what is reported. Nothing is deleted because of it.

use std::time::Duration;

use trued_model::id::RepositoryId;
use trued_model::sql::EngineRow;
use trued_model::{Millis, Timestamp};

use super::import::Import;
use crate::{Database, Result};

/// How often a process calls [`renew`] while it creates a repository.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// Time without a renewal after which a creation counts as interrupted.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A fork, import or first push that has an ID and no repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnfinishedCreation {
    /// Has the name that the repository would get, also for a fork.
    pub plan: Import,
    /// The source of a fork, and the version that its refs were read at.
    pub source: Option<(RepositoryId, i64)>,
    pub started_at: Timestamp,
    pub is_running: bool,
}

impl<R: EngineRow> sqlx::FromRow<'_, R> for UnfinishedCreation {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        let source: Option<RepositoryId> = row.read("fork_source_id")?;
        let version: Option<i64> = row.read("fork_source_version")?;
        Ok(Self {
            plan: Import::from_row(row)?,
            source: source.zip(version),
            started_at: row.read("created_at")?,
            is_running: row.read("is_running")?,
        })
    }
}

impl std::fmt::Display for UnfinishedCreation {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = if self.source.is_some() { "fork" } else { "import" };
        write!(formatter, "{kind} {} (ID {})", self.plan.name, self.plan.id)
    }
}

/// Records that a process still works on the creation.
pub async fn renew(db: &Database, id: RepositoryId) -> Result<()> {
    let sql = r"/* unfinished::renew */
        UPDATE imports
           SET active_at = (SELECT now FROM clock)
         WHERE id = $1";
    db.write(sql).bind(id).execute().await?;
    Ok(())
}

pub async fn find(db: &Database, id: RepositoryId) -> Result<Option<UnfinishedCreation>> {
    db.read(
        r"/* unfinished::find */
          SELECT id, COALESCE(fork_name, name) AS name, object_format, replication_factor, bytes,
                 fileserver_ids, labels, fork_source_id, fork_source_version, created_at,
                 active_at > (SELECT now FROM clock) - $2 AS is_running
            FROM imports
           WHERE id = $1",
    )
    .bind(id)
    .bind(Millis::from(IDLE_TIMEOUT))
    .fetch_optional()
    .await
}

/// Returns up to `limit` interrupted creations with IDs above `after`, ordered by ID.
pub async fn interrupted(
    db: &Database,
    after: RepositoryId,
    limit: i64,
) -> Result<Vec<UnfinishedCreation>> {
    db.read(
        r"/* unfinished::interrupted */
          SELECT id, COALESCE(fork_name, name) AS name, object_format, replication_factor, bytes,
                 fileserver_ids, labels, fork_source_id, fork_source_version, created_at,
                 FALSE AS is_running
            FROM imports
           WHERE id > $1 AND active_at <= (SELECT now FROM clock) - $2
           ORDER BY id
           LIMIT $3",
    )
    .bind(after)
    .bind(Millis::from(IDLE_TIMEOUT))
    .bind(limit)
    .fetch_all()
    .await
}
