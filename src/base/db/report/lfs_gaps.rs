//! Reports the copies of LFS objects that replicas lack, from the view `lfs_gaps`.

use std::collections::BTreeMap;

use trued_model::id::{FileserverId, RepositoryId};

use crate::report::rows::{LfsRisks, RepositoryGroup};
use crate::{Database, Result};

/// Counts repositories by the state of their worst object. The cost grows with the missing copies.
///
/// The grace is that of `impaired_repositories`: a replica has 30 seconds to catch up, and an
/// offline one is awaited for as long as its fileserver counts. What an offline replica lacks is
/// ignored, because the replica itself is reported.
pub(super) async fn risks(db: &Database) -> Result<LfsRisks> {
    let sql = r"/* report::lfs_gaps::risks */
        WITH unreachable AS (
          SELECT id, health = 'offline' AND counts_for_replication AS is_awaited
            FROM fileservers
           WHERE health = 'offline' OR empty_since IS NOT NULL
        ),
        by_object AS (
          SELECT repository_id, count(*) AS gaps
            FROM lfs_gaps
           WHERE since <= (SELECT now FROM clock) - 30000
             AND fileserver_id NOT IN (SELECT id FROM unreachable)
           GROUP BY repository_id, oid
        ),
        worst AS MATERIALIZED (
          SELECT w.repository_id,
                 (SELECT p.replication_factor
                    FROM repositories p
                   WHERE p.id = w.repository_id AND p.removed_at IS NULL) AS factor,
                 (SELECT count(*)
                    FROM replicas r
                   WHERE r.repository_id = w.repository_id
                     AND r.state IN ('live', 'leaving')
                     AND r.fileserver_id NOT IN (SELECT id FROM unreachable)) - w.gaps AS copies,
                 (SELECT count(*)
                    FROM replicas r
                   WHERE r.repository_id = w.repository_id
                     AND r.state IN ('live', 'leaving')
                     AND r.fileserver_id + 0 IN (SELECT id
                                                   FROM unreachable
                                                  WHERE is_awaited)) AS awaited
            FROM (SELECT repository_id, max(gaps) AS gaps
                    FROM by_object
                   GROUP BY repository_id) AS w
        )
        SELECT g.copies, g.total,
               (SELECT name FROM repositories WHERE id = g.first_id),
               (SELECT name FROM repositories WHERE id = g.last_id)
          FROM (SELECT CASE WHEN copies < 2 THEN copies ELSE 2 END AS copies,
                       count(*) AS total,
                       min(repository_id) AS first_id,
                       max(repository_id) AS last_id
                  FROM worst
                 WHERE copies < factor AND (copies < 2 OR copies + awaited < factor)
                 GROUP BY 1) AS g";
    let rows: Vec<(i64, i64, String, String)> = db.read(sql).fetch_all().await?;

    let mut risks = LfsRisks::default();
    for (copies, count, first, last) in rows {
        let examples = if count == 1 { vec![first] } else { vec![first, last] };
        let group = match copies {
            0 => &mut risks.unavailable,
            1 => &mut risks.last_copy,
            _ => &mut risks.under_replicated,
        };
        *group = RepositoryGroup { count, examples };
    }
    Ok(risks)
}

/// Returns how many objects each replica lacks. Omits the replicas that have all.
pub async fn by_replica(db: &Database, id: RepositoryId) -> Result<BTreeMap<FileserverId, i64>> {
    let sql = r"/* report::lfs_gaps::by_replica */
        SELECT fileserver_id, count(*)
          FROM lfs_gaps
         WHERE repository_id = $1
         GROUP BY fileserver_id";
    let rows: Vec<_> = db.read(sql).bind(id).fetch_all().await?;
    Ok(rows.into_iter().collect())
}
