//! Stores how clients' requests ended at routers, per minute and for the whole fleet.

use std::time::Duration;

use serde::Serialize;
use sqlx::types::Json;
use trued_model::request_counts::{RequestCounts, RequestKind};
use trued_model::{Millis, Timestamp};

use crate::{Database, Result};

/// The `latency_ms` of the row that counts every request, with or without a latency.
const ALL_REQUESTS: Millis = Millis::ZERO;

#[derive(Serialize, sqlx_macros::FromRow)]
struct Bucket {
    latency_ms: Millis,
    requests: i64,
    failed: i64,
}

#[derive(sqlx_macros::FromRow)]
struct StepBucket {
    minute: Timestamp,
    kind: RequestKind,
    #[sqlx(flatten)]
    bucket: Bucket,
}

impl From<Bucket> for RequestCounts {
    fn from(Bucket { latency_ms, requests, failed }: Bucket) -> Self {
        if latency_ms == ALL_REQUESTS {
            Self { requests, failed, ..Self::default() }
        } else {
            Self { latencies: [(latency_ms, requests)].into(), ..Self::default() }
        }
    }
}

/// Adds `counts` to the minute that was current `age` ago.
pub async fn add(
    db: &Database,
    kind: RequestKind,
    counts: &RequestCounts,
    age: Duration,
) -> Result<()> {
    // Every router writes the rows in ascending order, so two statements cannot deadlock.
    let mut rows =
        vec![Bucket { latency_ms: ALL_REQUESTS, requests: counts.requests, failed: counts.failed }];
    for (&latency_ms, &requests) in &counts.latencies {
        rows.push(Bucket { latency_ms, requests, failed: 0 });
    }

    let sql = r"/* request_minutes::add */
        INSERT INTO request_minutes (minute, kind, latency_ms, requests, failed)
        SELECT ((SELECT now FROM clock) - $2) / 60000 * 60000,
               $1, v.latency_ms, v.requests, v.failed
          FROM {ROWS $3 AS v (latency_ms BIGINT, requests BIGINT, failed BIGINT)}
         WHERE true
            ON CONFLICT (minute, kind, latency_ms) DO UPDATE
           SET requests = request_minutes.requests + excluded.requests,
               failed = request_minutes.failed + excluded.failed";
    db.write(sql).bind(kind).bind(Millis::from(age)).bind(Json(&rows)).execute().await?;
    Ok(())
}

/// Returns the counts from `since` on, each with the start of its `step`. The caller merges those
/// of one step and kind.
pub async fn by_step(
    db: &Database,
    since: Timestamp,
    step: Duration,
) -> Result<Vec<(Timestamp, RequestKind, RequestCounts)>> {
    let rows: Vec<StepBucket> = db
        .read(
            r"/* request_minutes::by_step */
              SELECT min(minute) AS minute,
                     kind,
                     latency_ms,
                     CAST(sum(requests) AS BIGINT) AS requests,
                     CAST(sum(failed) AS BIGINT) AS failed
                FROM request_minutes r
               WHERE r.minute >= $1
               GROUP BY r.minute / $2, kind, latency_ms",
        )
        .bind(since)
        .bind(Millis::from(step))
        .fetch_all()
        .await?;
    Ok(rows.into_iter().map(|row| (row.minute.floor(step), row.kind, row.bucket.into())).collect())
}
