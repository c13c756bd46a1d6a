//! Ranks the rows of the `traffic` view.

use super::super::{Database, DatabaseError, Result, on};
use trued_api_types::{TrafficEntry, TrafficGroup, TrafficSort};
use trued_model::Timestamp;
use trued_model::id::FileserverId;
use trued_model::traffic::TrafficTotals;

/// Selects and orders traffic.
#[derive(Debug, Clone, Copy)]
pub struct TrafficFilter {
    /// Start of the first minute to include.
    pub since: Timestamp,
    /// Include only this fileserver.
    pub fileserver: Option<FileserverId>,
    /// The measure to rank by.
    pub sort: TrafficSort,
}

#[derive(sqlx::FromRow)]
struct SumRow {
    name: String,
    requests: i64,
    cpu_ms: i64,
    bytes: i64,
    wait_ms: i64,
    cache_hits: i64,
    queued: i64,
    shed: i64,
}

/// Returns the `limit` heaviest entries of a dimension, heaviest first. The name of a repository is
/// its ID in decimal.
///
/// # Errors
/// Fails on a database error.
pub async fn heaviest(
    db: &Database,
    dimension: TrafficGroup,
    filter: TrafficFilter,
    limit: i64,
) -> Result<Vec<TrafficEntry>> {
    let rows: Vec<SumRow> = on!(db, p => sqlx::query_as(
        "/* report::traffic::heaviest */
         SELECT t.name, CAST(sum(t.requests) AS BIGINT) AS requests, CAST(sum(t.cpu_ms) AS BIGINT) AS cpu_ms,
                CAST(sum(t.bytes) AS BIGINT) AS bytes, CAST(sum(t.wait_ms) AS BIGINT) AS wait_ms,
                CAST(sum(t.cache_hits) AS BIGINT) AS cache_hits, CAST(sum(t.queued) AS BIGINT) AS queued,
                CAST(sum(t.shed) AS BIGINT) AS shed
           FROM traffic t
          WHERE t.dimension = $1 AND t.minute >= $2 AND t.fileserver_id = coalesce($3, t.fileserver_id)
          GROUP BY t.name
          ORDER BY sum(CASE CAST($4 AS TEXT) WHEN 'cpu' THEN t.cpu_ms WHEN 'bytes' THEN t.bytes
                            WHEN 'wait' THEN t.wait_ms ELSE t.requests END) DESC,
                   sum(t.requests) DESC, t.name
          LIMIT $5",
    )
    .bind(dimension.as_str())
    .bind(filter.since)
    .bind(filter.fileserver)
    .bind(filter.sort.as_str())
    .bind(limit)
    .fetch_all(p)
    .await)
    .map_err(|source| DatabaseError::Sql { context: "ranking traffic", source })?;
    let entry = |row: SumRow| {
        let SumRow { name, requests, cpu_ms, bytes, wait_ms, cache_hits, queued, shed } = row;
        let totals = TrafficTotals { requests, cpu_ms, bytes, wait_ms, cache_hits, queued, shed };
        TrafficEntry { dimension, name, totals }
    };
    Ok(rows.into_iter().map(entry).collect())
}

/// Returns the fleet's totals for each minute with traffic from `since` on, oldest first.
///
/// # Errors
/// Fails on a database error.
pub async fn by_minute(db: &Database, since: Timestamp) -> Result<Vec<(Timestamp, TrafficTotals)>> {
    type Row = (Timestamp, i64, i64, i64, i64, i64, i64, i64);
    let rows: Vec<Row> = on!(db, p => sqlx::query_as(
        "/* report::traffic::by_minute */
         SELECT t.minute, CAST(sum(t.requests) AS BIGINT), CAST(sum(t.cpu_ms) AS BIGINT),
                CAST(sum(t.bytes) AS BIGINT), CAST(sum(t.wait_ms) AS BIGINT),
                CAST(sum(t.cache_hits) AS BIGINT), CAST(sum(t.queued) AS BIGINT),
                CAST(sum(t.shed) AS BIGINT)
           FROM traffic t WHERE t.dimension = 'operation' AND t.minute >= $1
          GROUP BY t.minute ORDER BY t.minute",
    )
    .bind(since)
    .fetch_all(p)
    .await)
    .map_err(|source| DatabaseError::Sql { context: "summing traffic by minute", source })?;
    let entry = |(minute, requests, cpu_ms, bytes, wait_ms, cache_hits, queued, shed): Row| {
        (minute, TrafficTotals { requests, cpu_ms, bytes, wait_ms, cache_hits, queued, shed })
    };
    Ok(rows.into_iter().map(entry).collect())
}

/// Returns whether fewer than `limit` rows are stored from `since` on. Reads at most `limit` rows.
///
/// # Errors
/// Fails on a database error.
pub async fn is_cheap_to_rank(db: &Database, since: Timestamp, limit: i64) -> Result<bool> {
    let rows: i64 = on!(db, p => sqlx::query_scalar(
        "/* report::traffic::is_cheap_to_rank */ SELECT count(*) FROM (SELECT minute \
         FROM traffic_minutes WHERE minute >= $1 ORDER BY minute LIMIT $2) AS s",
    )
    .bind(since)
    .bind(limit)
    .fetch_one(p)
    .await)
    .map_err(|source| DatabaseError::Sql { context: "counting traffic rows", source })?;
    Ok(rows < limit)
}
