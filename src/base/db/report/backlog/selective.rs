//! Fast path for selective backlog filters: fetches the matches from a suitable index and then
//! sorts them.
//!
//! The normal listing walks an index in backlog order. That is cheap if many findings match, but
//! reads the whole backlog if few do.

use trued_model::finding::FindingState;

use super::{BacklogCursor, BacklogFilter, FilterValues, RawBacklogRow};
use crate::engine::values::Ids;
use crate::{Database, Result};

/// Number of matches at which a filter is no longer selective. A failed probe costs a few
/// milliseconds.
pub(crate) const SELECTIVE_LIMIT: i64 = 10_000;

// The query planner drops an `ORDER BY` on a column fixed by equality and may then scan the table.
// A one-value range keeps it.
const IDS_BY_FILESERVER_SQL: &str = r"/* report::selective::of_fileserver */
    SELECT id
      FROM findings
     WHERE fileserver_id BETWEEN (SELECT id FROM fileservers WHERE name = $1)
                             AND (SELECT id FROM fileservers WHERE name = $1)
     ORDER BY fileserver_id
     LIMIT $2";

const IDS_BY_GOAL_SQL: &str = r"/* report::selective::of_goal */
    SELECT id
      FROM findings
     WHERE goal = $1
     ORDER BY subject
     LIMIT $2";

/// Returns a superset of the IDs that match the filter, or `None` if the filter is not selective.
pub(crate) async fn shortlist(db: &Database, filter: &BacklogFilter) -> Result<Option<Ids>> {
    let FilterValues { goal, fileserver, .. } = filter.bind_values();
    if !fileserver.is_empty() && counts_for_replication(db, fileserver).await? {
        let ids = probe_by_name(db, IDS_BY_FILESERVER_SQL, fileserver).await?;
        if is_complete(&ids) {
            return Ok(Some(Ids(ids)));
        }
    }
    if let Some(state) = filter.state {
        let ids = probe_by_state(db, state).await?;
        if is_complete(&ids) {
            return Ok(Some(Ids(ids)));
        }
    }
    if !goal.is_empty() {
        let ids = probe_by_name(db, IDS_BY_GOAL_SQL, goal).await?;
        if is_complete(&ids) {
            return Ok(Some(Ids(ids)));
        }
    }
    Ok(None)
}

async fn counts_for_replication(db: &Database, fileserver: &str) -> Result<bool> {
    let sql = r"/* report::selective::counts_for_replication */
        SELECT counts_for_replication
          FROM fileservers
         WHERE name = $1";
    Ok(db.read(sql).bind(fileserver).optional_scalar().await?.unwrap_or(true))
}

/// Whether a probe returned all its matches, which is the case if it did not reach the limit.
fn is_complete(ids: &[i64]) -> bool {
    i64::try_from(ids.len()).is_ok_and(|count| count < SELECTIVE_LIMIT)
}

async fn probe_by_name(db: &Database, sql: &'static str, name: &str) -> Result<Vec<i64>> {
    db.read(sql).bind(name).bind(SELECTIVE_LIMIT).scalars().await
}

/// Returns the IDs of the findings that may be in `state`, cut off at the limit. Reads each state's
/// own index in its order, so that the query planner cannot choose a scan.
async fn probe_by_state(db: &Database, state: FindingState) -> Result<Vec<i64>> {
    let sql = match state {
        FindingState::Waiting => {
            r"/* report::selective::waiting */
              SELECT id
                FROM (SELECT id
                        FROM findings
                       WHERE state = 'waiting'
                         AND repair IS NOT NULL
                         AND repaired_at IS NULL
                       ORDER BY next_at
                       LIMIT $1) d
               UNION ALL
              SELECT id
                FROM (SELECT id
                        FROM findings
                       WHERE repaired_at IS NOT NULL
                       ORDER BY goal, ineffective
                       LIMIT $1) j"
        }
        FindingState::Ready => {
            r"/* report::selective::ready */
              SELECT id
                FROM findings
               WHERE state = 'ready'
               ORDER BY priority_class, repair, priority DESC, id
               LIMIT $1"
        }
        FindingState::Running => {
            r"/* report::selective::running */
              SELECT finding_id
                FROM attempts
               ORDER BY finding_id
               LIMIT $1"
        }
        FindingState::Blocked => {
            r"/* report::selective::held */
              SELECT id
                FROM findings
               WHERE state = 'held'
               ORDER BY held_by, id
               LIMIT $1"
        }
        FindingState::Stuck => {
            r"/* report::selective::stuck */
              SELECT id
                FROM findings
               WHERE state = 'stuck'
               ORDER BY id
               LIMIT $1"
        }
    };
    db.read(sql).bind(SELECTIVE_LIMIT).scalars().await
}

/// Returns up to `limit` of the given IDs that match the filter, ascending from `after`.
pub(super) async fn matching_ids(
    db: &Database,
    filter: &BacklogFilter,
    shortlist: &Ids,
    after: i64,
    limit: i64,
) -> Result<Vec<i64>> {
    let sql = r"/* report::selective::ids */
        SELECT id
          FROM findings
         WHERE id {IN $6}
           AND id > $5
           AND repair IS NOT NULL
           AND ($1 = '' OR goal = $1)
           AND ($2 = ''
                OR COALESCE(findings.fileserver_id,
                            (SELECT x.fileserver_id
                               FROM replicas x
                              WHERE x.repository_id = findings.repository_id
                                AND x.fileserver_id = (SELECT id
                                                         FROM fileservers
                                                        WHERE name = $2
                                                          AND NOT counts_for_replication)))
                   = (SELECT id FROM fileservers WHERE name = $2))
           AND ($3 = '' OR state = $3)
         ORDER BY id
         LIMIT $4";
    let FilterValues { goal, fileserver, state } = filter.bind_values();
    db.read(sql)
        .bind(goal)
        .bind(fileserver)
        .bind(state)
        .bind(limit)
        .bind(after)
        .bind(shortlist)
        .scalars()
        .await
}

/// Lists up to `limit` of the given findings that match the filter, most urgent first, after the
/// cursor.
pub(super) async fn list(
    db: &Database,
    filter: &BacklogFilter,
    shortlist: &Ids,
    after: BacklogCursor,
    limit: i64,
) -> Result<Vec<RawBacklogRow>> {
    // Join the names after selecting the page. Ordering by an expression keeps the query planner
    // from using an index for it.
    let sql = r"/* report::selective::list */
        SELECT n.id, n.goal, n.subject,
               COALESCE(r.removed_name, r.name) AS repository,
               f.name AS fileserver,
               n.repair, n.state, n.priority,
               CAST(n.evidence AS TEXT) AS evidence,
               n.reason,
               CAST(n.explanation AS TEXT) AS deferral,
               n.opened_at, n.tries, n.ineffective, n.next_at, a.progress
          FROM (SELECT id
                  FROM findings
                 WHERE id {IN $7}
                   AND repair IS NOT NULL
                   AND ($1 = '' OR goal = $1)
                   AND ($2 = ''
                        OR COALESCE(findings.fileserver_id,
                                    (SELECT x.fileserver_id
                                       FROM replicas x
                                      WHERE x.repository_id = findings.repository_id
                                        AND x.fileserver_id = (SELECT id
                                                                 FROM fileservers
                                                                WHERE name = $2
                                                                  AND NOT counts_for_replication)))
                           = (SELECT id FROM fileservers WHERE name = $2))
                   AND ($3 = '' OR state = $3)
                   AND (priority < $5 OR priority = $5 AND id > $6)
                 ORDER BY -priority, id
                 LIMIT $4) s
          {sqlite: CROSS} JOIN explained_findings n ON n.id = s.id
          LEFT JOIN repositories r ON r.id = n.repository_id
          LEFT JOIN fileservers f ON f.id = n.fileserver_id
          LEFT JOIN attempts a ON a.finding_id = n.id
         ORDER BY -n.priority, n.id";
    let FilterValues { goal, fileserver, state } = filter.bind_values();
    db.read(sql)
        .bind(goal)
        .bind(fileserver)
        .bind(state)
        .bind(limit)
        .bind(after.priority)
        .bind(after.id)
        .bind(shortlist)
        .fetch_all()
        .await
}
