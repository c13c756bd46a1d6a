//! Counts recently finished evaluations and attempts, for metrics and status rates. Reads only the
//! end of an index.

use super::super::{Database, DatabaseError, Result, on};
use trued_model::Timestamp;

/// Counts of one goal's finished evaluations.
#[derive(Debug, Clone, PartialEq, Eq, sqlx::FromRow)]
pub struct EvaluationTally {
    /// Goal name.
    pub goal: String,
    /// Evaluations that returned violations.
    pub unmet: i64,
    /// Evaluations that failed.
    pub unknown: i64,
    /// All evaluations.
    pub total: i64,
    /// Highest evaluation ID.
    pub last: i64,
}

/// Number of attempts with one repair and outcome.
#[derive(Debug, Clone, PartialEq, Eq, sqlx::FromRow)]
pub struct AttemptTally {
    /// Repair name.
    pub repair: String,
    /// Outcome of the attempts.
    pub outcome: String,
    /// Number of attempts.
    pub count: i64,
}

/// Returns the highest evaluation ID, or 0 if there is none.
///
/// # Errors
/// Fails on a database error.
pub async fn last_evaluation_id(db: &Database) -> Result<i64> {
    let (last,): (i64,) = on!(db, p => sqlx::query_as(
        "/* report::tally::last_evaluation */ SELECT COALESCE(max(id), 0) FROM evaluations",
    )
    .fetch_one(p)
    .await)
    .map_err(|source| DatabaseError::Sql { context: "reading the last evaluation", source })?;
    Ok(last)
}

/// Counts the evaluations after `id`, by goal.
///
/// # Errors
/// Fails on a database error.
pub async fn evaluations_after(db: &Database, id: i64) -> Result<Vec<EvaluationTally>> {
    on!(db, p => sqlx::query_as(
        "/* report::tally::evaluations_after */
         SELECT goal, count(CASE WHEN error IS NULL AND findings > 0 THEN 1 END) AS unmet,
                count(CASE WHEN error IS NOT NULL THEN 1 END) AS unknown, count(*) AS total, max(id) AS last
           FROM evaluations WHERE id > $1 GROUP BY goal",
    )
    .bind(id)
    .fetch_all(p)
    .await)
    .map_err(|source| DatabaseError::Sql { context: "counting evaluations", source })
}

/// Whether an attempt of `repair` has succeeded or failed since `since`. Searches backwards and
/// stops at the first match, because a busy fleet finishes a million attempts in ten minutes.
///
/// # Errors
/// Fails on a database error.
pub async fn is_progressing(db: &Database, repair: &str, since: Timestamp) -> Result<bool> {
    let latest: Option<i64> = on!(db, p => sqlx::query_scalar(
        "/* report::tally::is_progressing */
         SELECT id FROM attempt_history
          WHERE finished_at >= $1 AND repair = $2 AND outcome IN ('succeeded', 'failed')
          ORDER BY finished_at DESC LIMIT 1",
    )
    .bind(since)
    .bind(repair)
    .fetch_optional(p)
    .await)
    .map_err(|source| DatabaseError::Sql {
        context: "checking whether a repair is making progress",
        source,
    })?;
    Ok(latest.is_some())
}

/// Counts the attempts that finished in `from..before`, by repair and outcome.
///
/// # Errors
/// Fails on a database error.
pub async fn finished_between(
    db: &Database,
    from: Timestamp,
    before: Timestamp,
) -> Result<Vec<AttemptTally>> {
    on!(db, p => sqlx::query_as(
        "/* report::tally::ended_between */
         SELECT repair, outcome, count(*) AS count FROM attempt_history
          WHERE finished_at >= $1 AND finished_at < $2 GROUP BY repair, outcome",
    )
    .bind(from)
    .bind(before)
    .fetch_all(p)
    .await)
    .map_err(|source| DatabaseError::Sql { context: "counting finished attempts", source })
}

/// Counts the pushes that finished at or after `since`.
///
/// # Errors
/// Fails on a database error.
pub async fn pushes_since(db: &Database, since: Timestamp) -> Result<i64> {
    on!(db, p => sqlx::query_scalar(
        "/* report::tally::pushes_since */ SELECT count(*) FROM pushes WHERE closed_at >= $1",
    )
    .bind(since)
    .fetch_one(p)
    .await)
    .map_err(|source| DatabaseError::Sql { context: "counting finished pushes", source })
}
