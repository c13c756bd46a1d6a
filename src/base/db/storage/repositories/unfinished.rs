//! Tells the forks and imports that are running from those that were interrupted.
//!
//! The difference alone deletes nothing: only the disks can show that a creation is empty.

use std::time::Duration;

use trued_model::audit::AuditAction;
use trued_model::id::RepositoryId;
use trued_model::sql::EngineRow;
use trued_model::{Millis, Timestamp};

use super::import::Import;
use crate::access::audit::AuditEvent;
use crate::engine::transaction::Tx;
use crate::engine::values::Ids;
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
    /// Time of the last renewal.
    pub active_at: Timestamp,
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
            active_at: row.read("active_at")?,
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
                 active_at, active_at > (SELECT now FROM clock) - $2 AS is_running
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
                 active_at, FALSE AS is_running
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

/// Returns whether the creation has been idle for so long, its fileservers have kept their disks,
/// and the database knows of no copy.
pub async fn may_expire(
    db: &Database,
    creation: &UnfinishedCreation,
    idle: Duration,
) -> Result<bool> {
    let sql = r"/* unfinished::may_expire */
        SELECT (SELECT now FROM clock) >= $2
           AND NOT EXISTS (SELECT 1 FROM fileservers WHERE id {IN $3} AND root_changed_at >= $4)
           AND NOT EXISTS (SELECT 1 FROM quarantine WHERE repository_id = $1)
           AND NOT EXISTS (SELECT 1 FROM inventory_drift WHERE repository_id = $1)";
    db.read(sql)
        .bind(creation.plan.id)
        .bind(creation.active_at + idle)
        .bind(Ids::of(&creation.plan.fileservers))
        .bind(creation.started_at)
        .scalar()
        .await
}

/// Abandons a creation. Returns `false` if it has been resumed or settled since it was read.
pub async fn expire(db: &Database, creation: &UnfinishedCreation) -> Result<bool> {
    let Import { id, ref name, .. } = creation.plan;
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* unfinished::lock */
        SELECT active_at
          FROM imports
         WHERE id = $1
          {FOR UPDATE}";
    if tx.query(sql).bind(id).optional_scalar().await? != Some(creation.active_at) {
        return Ok(false);
    }
    super::import::abandon_in(&mut tx, id).await?;
    let event = AuditEvent {
        actor: "trued",
        action: AuditAction::RepoAbandonImport,
        subject: name,
        reason: Some("it was interrupted before it stored anything"),
        detail: serde_json::json!({ "id": id }),
    };
    event.insert(&mut tx).await?;
    tx.commit().await?;
    Ok(true)
}
