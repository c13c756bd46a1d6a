//! Counts recently finished evaluations and attempts, for metrics and status rates. Reads only the
//! end of an index.

use trued_model::Timestamp;

use crate::{Database, Result};

/// Counts of one goal's finished evaluations.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct EvaluationTally {
    pub goal: String,
    /// Evaluations that returned violations.
    pub unmet: i64,
    /// Evaluations that failed.
    pub unknown: i64,
    pub total: i64,
    /// Highest evaluation ID.
    pub last: i64,
}

/// Number of attempts with one repair and outcome.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct AttemptTally {
    pub repair: String,
    pub outcome: String,
    pub count: i64,
}

/// Returns the highest evaluation ID, or 0 if there is none.
pub async fn last_evaluation_id(db: &Database) -> Result<i64> {
    db.read(
        r"/* report::tally::last_evaluation */
          SELECT COALESCE(max(id), 0)
            FROM evaluations",
    )
    .scalar()
    .await
}

/// Counts the evaluations after `id`, by goal.
pub async fn evaluations_after(db: &Database, id: i64) -> Result<Vec<EvaluationTally>> {
    db.read(
        r"/* report::tally::evaluations_after */
          SELECT goal,
                 count(CASE WHEN error IS NULL AND findings > 0 THEN 1 END) AS unmet,
                 count(CASE WHEN error IS NOT NULL THEN 1 END) AS unknown,
                 count(*) AS total,
                 max(id) AS last
            FROM evaluations
           WHERE id > $1
           GROUP BY goal",
    )
    .bind(id)
    .fetch_all()
    .await
}

/// Counts the attempts that finished in `from..before`, by repair and outcome.
pub async fn finished_between(
    db: &Database,
    from: Timestamp,
    before: Timestamp,
) -> Result<Vec<AttemptTally>> {
    db.read(
        r"/* report::tally::finished_between */
          SELECT repair, outcome, count(*) AS count
            FROM attempt_history
           WHERE finished_at >= $1 AND finished_at < $2
           GROUP BY repair, outcome",
    )
    .bind(from)
    .bind(before)
    .fetch_all()
    .await
}

/// Counts the pushes that finished at or after `since`.
pub async fn pushes_since(db: &Database, since: Timestamp) -> Result<i64> {
    db.read(
        r"/* report::tally::pushes_since */
          SELECT count(*)
            FROM pushes
           WHERE closed_at >= $1",
    )
    .bind(since)
    .scalar()
    .await
}
