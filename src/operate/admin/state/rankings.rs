//! Ranks the traffic of a busy fleet in the background, so that pages do not wait for it.

use crate::error::AdminError;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::task::JoinSet;
use trued_api_types::{TopQuery, TrafficReport};
use trued_model::Timestamp;

/// Age at which a cached report is recomputed, and age at which it is no longer returned.
const REFRESH_AGE: Duration = Duration::from_secs(30);
const MAX_AGE: Duration = Duration::from_mins(2);

/// Reports that were computed in the background.
#[derive(Debug, Default)]
pub struct RankingCache(Mutex<Rankings>);

#[derive(Debug, Default)]
struct Rankings {
    reports: Vec<Ranking>,
    /// At most one task, which bounds the load on the database.
    running: JoinSet<Result<Ranking, AdminError>>,
}

#[derive(Debug)]
struct Ranking {
    query: TopQuery,
    report: TrafficReport,
}

impl RankingCache {
    /// Returns the cached report, and starts `compute` if the report is missing or due.
    pub(crate) fn latest(
        &self,
        query: TopQuery,
        now: Timestamp,
        compute: impl Future<Output = Result<TrafficReport, AdminError>> + Send + 'static,
    ) -> Result<Option<TrafficReport>, AdminError> {
        let mut state = self.0.lock();
        // A task that panicked leaves its report due, so the next task computes it again.
        if let Some(Ok(finished)) = state.running.try_join_next() {
            let finished = finished?;
            state.reports.retain(|cached| cached.query != finished.query);
            state.reports.push(finished);
        }

        // A report from the future, after the clock was set back, expires too.
        state.reports.retain(|cached| {
            cached.report.now > now - MAX_AGE && cached.report.now < now + MAX_AGE
        });

        let found = state.reports.iter().find(|cached| cached.query == query);
        let found = found.map(|cached| cached.report.clone());
        let is_due = found.as_ref().is_none_or(|cached| now.since(cached.now) >= REFRESH_AGE);
        if is_due && state.running.is_empty() {
            state
                .running
                .spawn(async move { compute.await.map(|report| Ranking { query, report }) });
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::traffic::TrafficTotals;

    #[tokio::test]
    async fn cached_report_is_refreshed_and_expires() {
        let cache = RankingCache::default();
        // Returns the time of the cached report, then lets the background task finish.
        let request = async |now: Timestamp, limit: i64| {
            let query = TopQuery { limit: Some(limit), ..TopQuery::default() };
            let computed = TrafficReport {
                now,
                since: Timestamp::EPOCH,
                total: TrafficTotals::default(),
                top: Vec::new(),
            };
            let found = cache.latest(query, now, std::future::ready(Ok(computed))).unwrap();
            tokio::task::yield_now().await;
            found.map(|cached| cached.now)
        };
        let start = Timestamp::EPOCH;
        let due = start + REFRESH_AGE;
        let tick = Duration::from_millis(1);
        assert_eq!(request(start, 1).await, None);
        assert_eq!(request(start + tick, 1).await, Some(start));
        assert_eq!(request(due, 1).await, Some(start));
        assert_eq!(request(due + tick, 1).await, Some(due));
        assert_eq!(request(due + 2 * tick, 2).await, None, "a different query");
        assert_eq!(request(due + MAX_AGE, 1).await, None);
    }
}
