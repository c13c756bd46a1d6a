//! Evaluation history: timing, row counts and changes to findings.
use super::{Database, SqlContext, Result, on};
use trued_model::Millis;
use serde::{Deserialize, Serialize};

/// A finished or failed evaluation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, sqlx::FromRow, utoipa::ToSchema)]
pub struct EvaluationRow {
    /// Evaluation ID.
    pub id: i64,
    /// Start time.
    pub started_at: Millis,
    /// Duration in milliseconds.
    pub duration_ms: Millis,
    /// Number of rows returned.
    pub findings: i64,
    /// Number of findings opened.
    pub opened: i64,
    /// Number of findings closed.
    pub closed: i64,
    /// Number of findings updated.
    pub changed: i64,
    /// The error, if the evaluation failed. A failed evaluation changes no findings.
    pub error: Option<String>,
}

/// Returns up to `limit` evaluations of a goal with IDs below `before`, newest first.
///
/// # Errors
/// Fails on a database error.
pub async fn history(db: &Database, goal: &str, before: i64, limit: i64) -> Result<Vec<EvaluationRow>> {
    on!(db, p => sqlx::query_as(
        "/* evaluations::history */ SELECT id, began_at, took_ms, findings, opened, closed, changed, error \
           FROM evaluations WHERE goal = $1 AND id < $2 ORDER BY id DESC LIMIT $3",
    )
    .bind(goal).bind(before).bind(limit).fetch_all(p).await)
    .sql_context("reading a goal's evaluations")
}
