//! Records of quarantined replicas.

use sqlx::types::Json;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::QuarantineEntry;
use trued_model::{ByteSize, Timestamp};

use crate::engine::values::Ids;
use crate::{Database, Result, SqlContext};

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

    let sql = db.engine().sql(
        r"/* quarantine::record, sqlite */
          INSERT INTO quarantine (repository_id, fileserver_id, path, since, reason, bytes)
          SELECT value->>'repository',
                 $1,
                 value->>'path',
                 (SELECT now FROM clock),
                 value->>'reason',
                 value->>'bytes'
            FROM json_each($2)
           WHERE true
              ON CONFLICT DO NOTHING",
        r"/* quarantine::record, postgres */
          INSERT INTO quarantine (repository_id, fileserver_id, path, since, reason, bytes)
          SELECT q.repository, $1, q.path, (SELECT now FROM clock), q.reason, q.bytes
            FROM jsonb_to_recordset($2) AS q (repository BIGINT,
                                              path TEXT,
                                              reason TEXT,
                                              bytes BIGINT)
              ON CONFLICT DO NOTHING",
    );
    db.write(sql)
        .bind(fileserver)
        .bind(Json(entries))
        .execute()
        .await
        .sql_context("recording quarantined replicas")
}

/// Returns the quarantined replicas of these repositories, newest first.
pub async fn for_repositories(
    db: &Database,
    ids: &[RepositoryId],
) -> Result<Vec<QuarantinedReplica>> {
    let sql = db.engine().sql(
        r"/* quarantine::for_repositories, sqlite */
          SELECT repository_id, fileserver_id, path, since, reason, bytes
            FROM quarantine
           WHERE repository_id IN (SELECT value FROM json_each($1))
           ORDER BY since DESC, path",
        r"/* quarantine::for_repositories, postgres */
          SELECT repository_id, fileserver_id, path, since, reason, bytes
            FROM quarantine
           WHERE repository_id = ANY($1)
           ORDER BY since DESC, path",
    );
    let ids = Ids::of(ids);
    db.read(sql).bind(&ids).fetch_all().await.sql_context("reading quarantined replicas")
}
