//! Derives recent events for webhooks from the newest index entries of existing tables. The control
//! loops write nothing extra for this.

use trued_model::Timestamp;
use trued_model::event::EventFinding;

use crate::{Database, Result, SqlContext};

/// Number of newest findings searched for those that an evaluation opened.
const RECENT_FINDINGS_LIMIT: i64 = 5_000;

/// An evaluation that opened or closed findings.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct EvaluationChange {
    pub id: i64,
    pub goal: String,
    /// Start time of the evaluation.
    pub started_at: Timestamp,
    pub opened: i64,
    pub closed: i64,
}

/// Returns evaluations with IDs above `after` that opened or closed findings, oldest first.
pub async fn changes(db: &Database, after: i64, limit: i64) -> Result<Vec<EvaluationChange>> {
    db.read(
        r"/* events::changes */
          SELECT id, goal, started_at, opened, closed
            FROM evaluations
           WHERE id > $1 AND (opened > 0 OR closed > 0)
           ORDER BY id
           LIMIT $2",
    )
    .bind(after)
    .bind(limit)
    .fetch_all()
    .await
    .sql_context("reading evaluations that changed findings")
}

/// A finding with the names of its repository and fileserver.
#[derive(sqlx_macros::FromRow)]
pub(crate) struct FindingEventRow {
    id: i64,
    subject: String,
    repository: Option<String>,
    fileserver: Option<String>,
    reason: Option<String>,
}

/// A stuck finding and its goal.
#[derive(sqlx_macros::FromRow)]
struct StuckFindingRow {
    goal: String,
    #[sqlx(flatten)]
    finding: FindingEventRow,
}

impl From<FindingEventRow> for EventFinding {
    fn from(row: FindingEventRow) -> Self {
        let FindingEventRow { id, subject, repository, fileserver, reason } = row;
        Self { id, subject, repository, fileserver, reason }
    }
}

/// Returns the first `limit` findings that an evaluation opened, among the 5,000 newest open
/// findings.
pub async fn opened(
    db: &Database,
    change: &EvaluationChange,
    limit: i64,
) -> Result<Vec<EventFinding>> {
    let rows: Vec<FindingEventRow> = db
        .read(
            r"/* events::opened */
              SELECT n.id, n.subject,
                     COALESCE(r.removed_name, r.name) AS repository,
                     f.name AS fileserver, n.reason
                FROM (SELECT id, goal, subject, repository_id, fileserver_id, reason,
                             opened_evaluation
                        FROM findings
                       ORDER BY id DESC
                       LIMIT $4) AS n
                LEFT JOIN repositories r ON r.id = n.repository_id
                LEFT JOIN fileservers f ON f.id = n.fileserver_id
               WHERE n.goal = $1 AND n.opened_evaluation = $2
               ORDER BY n.id
               LIMIT $3",
        )
        .bind(&change.goal)
        .bind(change.id)
        .bind(limit)
        .bind(RECENT_FINDINGS_LIMIT)
        .fetch_all()
        .await
        .sql_context("reading opened findings")?;
    Ok(rows.into_iter().map(Into::into).collect())
}

/// Returns the first `limit` findings of the evaluation's goal that closed since it started. A
/// later evaluation may have closed some of them.
pub async fn closed(
    db: &Database,
    change: &EvaluationChange,
    limit: i64,
) -> Result<Vec<EventFinding>> {
    let rows: Vec<FindingEventRow> = db
        .read(
            r"/* events::closed */
              SELECT h.id, h.subject,
                     COALESCE(r.removed_name, r.name) AS repository,
                     f.name AS fileserver, h.reason
                FROM finding_history h
                LEFT JOIN repositories r ON r.id = h.repository_id
                LEFT JOIN fileservers f ON f.id = h.fileserver_id
               WHERE h.closed_at >= $2 AND h.goal = $1
               ORDER BY h.closed_at, h.id
               LIMIT $3",
        )
        .bind(&change.goal)
        .bind(change.started_at)
        .bind(limit)
        .fetch_all()
        .await
        .sql_context("reading closed findings")?;
    Ok(rows.into_iter().map(Into::into).collect())
}

/// Returns up to `limit` stuck findings with their goals, ordered by ID. Uses a small dedicated
/// index.
pub async fn stuck(db: &Database, limit: i64) -> Result<Vec<(String, EventFinding)>> {
    let rows: Vec<StuckFindingRow> = db
        .read(
            r"/* events::stuck */
              SELECT n.goal, n.id, n.subject,
                     COALESCE(r.removed_name, r.name) AS repository,
                     f.name AS fileserver, n.reason
                FROM findings n
                LEFT JOIN repositories r ON r.id = n.repository_id
                LEFT JOIN fileservers f ON f.id = n.fileserver_id
               WHERE n.state = 'stuck'
               ORDER BY n.id
               LIMIT $1",
        )
        .bind(limit)
        .fetch_all()
        .await
        .sql_context("reading stuck findings")?;
    Ok(rows.into_iter().map(|row| (row.goal, row.finding.into())).collect())
}
