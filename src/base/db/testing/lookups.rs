//! Reads with which tests inspect findings and pushes.

use trued_model::finding::{Finding, PriorityClass};
use trued_model::id::RepositoryId;

use crate::serving::pushes::{self, CommandFilter, LogFilter, PushRecord};
use crate::{Database, Result};

/// Returns the union of the `by_priority` most urgent and the `oldest` oldest ready findings of one
/// priority class, across repairs. Sorts the whole class.
pub async fn class_head(
    db: &Database,
    class: PriorityClass,
    by_priority: i64,
    oldest: i64,
) -> Result<Vec<Finding>> {
    db.read(
        r"/* testing::class_head */
          SELECT id, goal, subject, repair, priority_class, priority, reason, hints, evidence,
                 opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at
            FROM findings
           WHERE id IN (SELECT id
                          FROM (SELECT id
                                  FROM findings
                                 WHERE state = 'ready' AND priority_class = $1
                                 ORDER BY priority DESC, id
                                 LIMIT $2) AS urgent
                         UNION
                        SELECT id
                          FROM (SELECT id
                                  FROM findings
                                 WHERE state = 'ready' AND priority_class = $1
                                 ORDER BY id
                                 LIMIT $3) AS old)
           ORDER BY priority DESC, id",
    )
    .bind(class)
    .bind(by_priority)
    .bind(oldest)
    .fetch_all()
    .await
}

/// Returns the open findings for a repository and its replicas.
pub async fn findings_of(db: &Database, id: RepositoryId) -> Result<Vec<Finding>> {
    db.read(
        r"/* testing::findings_of */
          SELECT id, goal, subject, repair, priority_class, priority, reason, hints, evidence,
                 opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at
            FROM findings
           WHERE repository_id = $1
           ORDER BY id",
    )
    .bind(id)
    .fetch_all()
    .await
}

/// Returns up to `limit` of a repository's pushes with IDs below `before`, newest first.
pub async fn push_log(
    db: &Database,
    repository: RepositoryId,
    before: i64,
    limit: i64,
) -> Result<Vec<PushRecord>> {
    let ids = pushes::search_log(db, repository, &LogFilter::page(before, limit)).await?;
    pushes::read(db, &ids, &CommandFilter::FIRST).await
}
