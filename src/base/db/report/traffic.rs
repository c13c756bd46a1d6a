//! Ranks the rows of the `traffic` view.

use trued_model::Timestamp;
use trued_model::id::FileserverId;
use trued_model::traffic::TrafficTotals;

use crate::report::rows::{TrafficEntry, TrafficGroup, TrafficSort};
use crate::{Database, Result};

/// Selects and orders traffic.
#[derive(Debug, Clone, Copy)]
pub struct TrafficFilter {
    /// Start of the first minute to include.
    pub since: Timestamp,
    /// Include only this fileserver.
    pub fileserver: Option<FileserverId>,
    pub sort: TrafficSort,
}

#[derive(sqlx_macros::FromRow)]
struct NamedTotals {
    name: String,
    #[sqlx(flatten)]
    totals: TrafficTotals,
}

#[derive(sqlx_macros::FromRow)]
struct MinuteTotals {
    minute: Timestamp,
    #[sqlx(flatten)]
    totals: TrafficTotals,
}

/// Returns the `limit` heaviest entries of a dimension, heaviest first. The name of a repository is
/// its ID in decimal.
pub async fn heaviest(
    db: &Database,
    dimension: TrafficGroup,
    filter: TrafficFilter,
    limit: i64,
) -> Result<Vec<TrafficEntry>> {
    let rows: Vec<NamedTotals> = db
        .read(
            r"/* report::traffic::heaviest */
              SELECT t.name,
                     CAST(sum(t.requests) AS BIGINT) AS requests,
                     CAST(sum(t.cpu_ms) AS BIGINT) AS cpu_ms,
                     CAST(sum(t.bytes) AS BIGINT) AS bytes,
                     CAST(sum(t.wait_ms) AS BIGINT) AS wait_ms,
                     CAST(sum(t.cache_hits) AS BIGINT) AS cache_hits,
                     CAST(sum(t.queued) AS BIGINT) AS queued,
                     CAST(sum(t.shed) AS BIGINT) AS shed,
                     CAST(sum(t.failed) AS BIGINT) AS failed,
                     CAST(sum(t.duration_ms) AS BIGINT) AS duration_ms
                FROM traffic t
               WHERE t.dimension = $1
                 AND t.minute >= $2
                 AND t.fileserver_id = coalesce($3, t.fileserver_id)
               GROUP BY t.name
               ORDER BY sum(CASE CAST($4 AS TEXT)
                              WHEN 'cpu' THEN t.cpu_ms
                              WHEN 'bytes' THEN t.bytes
                              WHEN 'wait' THEN t.wait_ms
                              ELSE t.requests
                            END) DESC,
                        sum(t.requests) DESC,
                        t.name
               LIMIT $5",
        )
        .bind(dimension)
        .bind(filter.since)
        .bind(filter.fileserver)
        .bind(filter.sort)
        .bind(limit)
        .fetch_all()
        .await?;
    let entries =
        rows.into_iter().map(|row| TrafficEntry { dimension, name: row.name, totals: row.totals });
    Ok(entries.collect())
}

/// Returns the totals of one fileserver or of all, for each minute with traffic from `since` on,
/// oldest first.
pub async fn by_minute(
    db: &Database,
    since: Timestamp,
    fileserver: Option<FileserverId>,
) -> Result<Vec<(Timestamp, TrafficTotals)>> {
    // Every dimension describes the same requests, so only one of them is summed.
    let rows: Vec<MinuteTotals> = db
        .read(
            r"/* report::traffic::by_minute */
              SELECT t.minute,
                     CAST(sum(t.requests) AS BIGINT) AS requests,
                     CAST(sum(t.cpu_ms) AS BIGINT) AS cpu_ms,
                     CAST(sum(t.bytes) AS BIGINT) AS bytes,
                     CAST(sum(t.wait_ms) AS BIGINT) AS wait_ms,
                     CAST(sum(t.cache_hits) AS BIGINT) AS cache_hits,
                     CAST(sum(t.queued) AS BIGINT) AS queued,
                     CAST(sum(t.shed) AS BIGINT) AS shed,
                     CAST(sum(t.failed) AS BIGINT) AS failed,
                     CAST(sum(t.duration_ms) AS BIGINT) AS duration_ms
                FROM traffic t
               WHERE t.dimension = 'operation'
                 AND t.minute >= $1
                 AND t.fileserver_id = coalesce($2, t.fileserver_id)
               GROUP BY t.minute
               ORDER BY t.minute",
        )
        .bind(since)
        .bind(fileserver)
        .fetch_all()
        .await?;
    Ok(rows.into_iter().map(|row| (row.minute, row.totals)).collect())
}

/// Returns whether fewer than `limit` rows are stored from `since` on. Reads at most `limit` rows.
pub async fn is_cheap_to_rank(db: &Database, since: Timestamp, limit: i64) -> Result<bool> {
    let rows: i64 = db
        .read(
            r"/* report::traffic::is_cheap_to_rank */
              SELECT count(*)
                FROM (SELECT minute
                        FROM traffic
                       WHERE minute >= $1
                       ORDER BY minute
                       LIMIT $2) AS s",
        )
        .bind(since)
        .bind(limit)
        .scalar()
        .await?;
    Ok(rows < limit)
}
