//! Counts the outcomes of recent pushes, to detect a high abort rate.

use crate::{Database, SqlContext, Result, on};
use trued_model::Millis;

/// Sample size. A busy fleet closes far more pushes in ten minutes than each check needs to read.
const SAMPLE_SIZE: i64 = 1_000;

/// Outcome counts of recently closed pushes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecentPushCounts {
    /// Number of closed pushes.
    pub closed: i64,
    /// Number of aborted pushes.
    pub aborted: i64,
}

/// Counts the outcomes of the latest pushes that closed after `since`.
///
/// # Errors
/// Fails on a database error.
pub async fn recent_counts(db: &Database, since: Millis) -> Result<RecentPushCounts> {
    let (closed, aborted): (i64, i64) = on!(db, p => sqlx::query_as(
        "/* pushes::recent_counts */ SELECT count(*), CAST(COALESCE(sum(CASE WHEN state = 'aborted' THEN 1 ELSE 0 END), 0) AS BIGINT) \
           FROM (SELECT state FROM pushes WHERE closed_at > $1 ORDER BY closed_at DESC LIMIT $2) latest",
    )
    .bind(since).bind(SAMPLE_SIZE).fetch_one(p).await)
    .sql_context("counting push outcomes")?;
    Ok(RecentPushCounts { closed, aborted })
}
