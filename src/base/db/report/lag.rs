//! Replicas that are out of sync, and how far they lag.

use trued_model::id::{FileserverId, RepositoryId};

use crate::report::rows::LaggingReplicaRow;
use crate::{Database, Result};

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
    db.read(sql).bind(after_repository).bind(after_fileserver).bind(limit).fetch_all().await
}

/// Counts up to 100,000 replicas on a fileserver that are out of sync, or that differ on disk and
/// await verification. Leaves out those that no reachable replica could repair: waiting for them
/// would keep a stopped fleet from starting one fileserver at a time.
pub async fn count_repairable(db: &Database, fileserver: FileserverId) -> Result<u32> {
    // Without the hint, SQLite would read every replica of the fileserver.
    let sql = r"/* report::lag::count_repairable */
        SELECT count(*)
          FROM (SELECT 1
                  FROM (SELECT repository_id
                          FROM replicas {sqlite: INDEXED BY replicas_not_in_sync}
                         WHERE NOT in_sync
                           AND fileserver_id = $1
                           AND state IN ('live', 'leaving')
                         UNION ALL
                        SELECT i.repository_id
                          FROM inventory_drift i
                         WHERE i.fileserver_id = $1
                           AND i.found IN ('missing', 'changed')
                           AND (SELECT r.in_sync AND r.state IN ('live', 'leaving')
                                  FROM replicas r
                                 WHERE r.repository_id = i.repository_id
                                   AND r.fileserver_id = i.fileserver_id)) AS stale
                 WHERE (SELECT count(*)
                          FROM replicas o
                          JOIN repositories p ON p.id = o.repository_id
                          JOIN fileservers f ON f.id = o.fileserver_id
                         WHERE o.repository_id = stale.repository_id
                           AND o.fileserver_id <> $1
                           AND o.state IN ('live', 'leaving')
                           AND o.in_sync
                           AND p.removed_at IS NULL
                           AND f.health <> 'offline'
                           AND f.empty_since IS NULL) > 0
                 LIMIT 100000) AS repairable";
    let count: i64 = db.read(sql).bind(fileserver).scalar().await?;
    Ok(u32::try_from(count).unwrap_or(u32::MAX))
}
