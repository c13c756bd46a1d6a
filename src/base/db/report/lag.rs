//! Replicas that are out of sync, and how far they lag.

use trued_model::id::{FileserverId, RepositoryId};
use trued_model::report::LaggingReplicaRow;

use crate::{Database, Result, SqlContext};

/// Returns up to `limit` complete replicas that are out of sync, in the order of their repository
/// and fileserver IDs, starting after the pair `after`. Does not depend on findings, so it includes
/// fileservers within their grace period.
pub async fn page(
    db: &Database,
    after: (RepositoryId, FileserverId),
    limit: i64,
) -> Result<Vec<LaggingReplicaRow>> {
    let (after_repository, after_fileserver) = after;
    // The primary key has the same order, and SQLite would scan it without the hint.
    let sql = db.engine().sql(
        r"/* report::lag::page, sqlite */
          SELECT r.repository_id,
                 p.name AS repository,
                 r.fileserver_id,
                 f.name AS fileserver,
                 f.health AS fileserver_health,
                 r.version,
                 p.version AS repository_version,
                 p.version - r.version AS versions_behind,
                 (SELECT now FROM clock) - r.out_of_sync_since AS lag_ms
            FROM replicas r INDEXED BY replicas_not_in_sync
           CROSS JOIN repositories p ON p.id = r.repository_id
           CROSS JOIN fileservers f ON f.id = r.fileserver_id
           WHERE NOT r.in_sync
             AND r.state IN ('live', 'leaving')
             AND (r.repository_id, r.fileserver_id) > ($1, $2)
           ORDER BY r.repository_id, r.fileserver_id
           LIMIT $3",
        r"/* report::lag::page, postgres */
          SELECT r.repository_id,
                 p.name AS repository,
                 r.fileserver_id,
                 f.name AS fileserver,
                 f.health AS fileserver_health,
                 r.version,
                 p.version AS repository_version,
                 p.version - r.version AS versions_behind,
                 (SELECT now FROM clock) - r.out_of_sync_since AS lag_ms
            FROM (SELECT repository_id, fileserver_id, version, out_of_sync_since
                    FROM replicas
                   WHERE NOT in_sync
                     AND state IN ('live', 'leaving')
                     AND (repository_id, fileserver_id) > ($1, $2)
                   ORDER BY repository_id, fileserver_id
                   LIMIT $3) r
            JOIN repositories p ON p.id = r.repository_id
            JOIN fileservers f ON f.id = r.fileserver_id
           ORDER BY r.repository_id, r.fileserver_id",
    );
    db.read(sql)
        .bind(after_repository)
        .bind(after_fileserver)
        .bind(limit)
        .fetch_all()
        .await
        .sql_context("listing lagging replicas")
}
