//! Stores the per-minute traffic totals that controllers collect from agents.

use serde::Serialize;
use sqlx::types::Json;
use trued_model::Timestamp;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::traffic::{Account, TrafficMinute, TrafficTotals};

use crate::{Database, Result};

/// A row of `traffic`, without its fileserver.
#[derive(Serialize)]
struct TrafficRow {
    minute: Timestamp,
    dimension: &'static str,
    name: String,
    bucket: i64,
    repository_id: Option<RepositoryId>,
    #[serde(flatten)]
    totals: TrafficTotals,
}

/// Returns one row for each account and each operation in a report.
fn rows_of(report: &TrafficMinute) -> Vec<TrafficRow> {
    let mut rows = Vec::new();
    for (account, totals) in &report.accounts {
        let (name, repository_id) = match account {
            Account::Repository(id) => (id.to_string(), Some(*id)),
            Account::User(user) => (user.clone(), None),
            Account::Address(address) => (address.to_string(), None),
        };
        rows.push(TrafficRow {
            minute: report.minute,
            dimension: account.dimension().as_str(),
            name,
            bucket: report.bucket,
            repository_id,
            totals: *totals,
        });
    }
    for (operation, totals) in &report.operations {
        rows.push(TrafficRow {
            minute: report.minute,
            dimension: "operation",
            name: operation.to_string(),
            bucket: report.bucket,
            repository_id: None,
            totals: *totals,
        });
    }
    rows
}

/// Stores a fileserver's totals in one statement and returns the number of rows written. A repeated
/// or outdated report changes nothing.
pub async fn record(
    db: &Database,
    fileserver: FileserverId,
    minutes: &[TrafficMinute],
) -> Result<u64> {
    let rows: Vec<_> = minutes.iter().flat_map(rows_of).collect();
    let sql = r"/* traffic_minutes::record */
        INSERT INTO traffic
               (minute, fileserver_id, dimension, name, bucket, repository_id, requests,
                cpu_ms, bytes, wait_ms, cache_hits, queued, shed, failed, duration_ms)
        SELECT v.minute, $1, v.dimension, v.name, v.bucket, v.repository_id, v.requests,
               v.cpu_ms, v.bytes, v.wait_ms, v.cache_hits, v.queued, v.shed, v.failed,
               v.duration_ms
          FROM {ROWS $2 AS v (minute BIGINT,
                              dimension TEXT,
                              name TEXT,
                              bucket BIGINT,
                              repository_id BIGINT,
                              requests BIGINT,
                              cpu_ms BIGINT,
                              bytes BIGINT,
                              wait_ms BIGINT,
                              cache_hits BIGINT,
                              queued BIGINT,
                              shed BIGINT,
                              failed BIGINT,
                              duration_ms BIGINT)}
         WHERE true
            ON CONFLICT (minute, fileserver_id, dimension, name, bucket) DO UPDATE
           SET requests = excluded.requests,
               cpu_ms = excluded.cpu_ms,
               bytes = excluded.bytes,
               wait_ms = excluded.wait_ms,
               cache_hits = excluded.cache_hits,
               queued = excluded.queued,
               shed = excluded.shed,
               failed = excluded.failed,
               duration_ms = excluded.duration_ms
         WHERE excluded.requests > traffic.requests";
    db.write(sql).bind(fileserver).bind(Json(&rows)).execute().await
}
