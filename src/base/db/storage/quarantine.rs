//! Records of quarantined replicas.

use sqlx::types::Json;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::QuarantineEntry;
use trued_model::{ByteSize, Timestamp};

use crate::engine::values::Ids;
use crate::{Database, Result};

#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct QuarantinedReplica {
    pub repository_id: RepositoryId,
    pub fileserver_id: FileserverId,
    /// Path relative to the agent's storage root.
    pub path: String,
    /// When it was quarantined or first reported.
    pub since: Timestamp,
    pub reason: String,
    /// Bytes on disk.
    pub bytes: ByteSize,
}

/// Records quarantine entries that an agent reports and the database lacks: replicas replaced by a
/// rebuild, and removals whose outcome was never written. Their retention starts now by the
/// database clock, because a fileserver with a slow clock could otherwise have them purged before
/// anyone saw them. Returns the number of new entries.
pub async fn record(
    db: &Database,
    fileserver: FileserverId,
    entries: &[QuarantineEntry],
) -> Result<u64> {
    if entries.is_empty() {
        return Ok(0);
    }

    let sql = r"/* quarantine::record */
        INSERT INTO quarantine (repository_id, fileserver_id, path, since, reason, bytes)
        SELECT q.repository, $1, q.path, (SELECT now FROM clock), q.reason, q.bytes
          FROM {ROWS $2 AS q (repository BIGINT,
                              path TEXT,
                              reason TEXT,
                              bytes BIGINT)}
         WHERE true
            ON CONFLICT DO NOTHING";
    db.write(sql).bind(fileserver).bind(Json(entries)).execute().await
}

/// Returns the quarantined replicas of these repositories, newest first.
pub async fn for_repositories(
    db: &Database,
    ids: &[RepositoryId],
) -> Result<Vec<QuarantinedReplica>> {
    let sql = r"/* quarantine::for_repositories */
        SELECT repository_id, fileserver_id, path, since, reason, bytes
          FROM quarantine
         WHERE repository_id {IN $1}
         ORDER BY since DESC, path";
    let ids = Ids::of(ids);
    db.read(sql).bind(&ids).fetch_all().await
}
