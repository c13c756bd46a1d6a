//! Reports the heaviest repositories, users and addresses of a recent period.

use super::error::AdminError;
use super::fileservers;
use super::state::Admin;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::task::JoinSet;
use trued_api_types::{TrafficEntry, TrafficGroup, TrafficReport, TrafficSort};
use trued_db::report::traffic::{self, TrafficFilter};
use trued_db::repositories;
use trued_model::id::RepositoryId;
use trued_model::traffic::TrafficTotals;
use trued_model::{DurationMs, Timestamp};
use utoipa::ToSchema;

const MINUTE: DurationMs = 60_000;
const DEFAULT_WINDOW: DurationMs = 5 * MINUTE;
const MAX_WINDOW: DurationMs = 24 * 60 * MINUTE;
const MAX_LIMIT: i64 = 1_000;
const DEFAULT_DIMENSIONS: &[TrafficGroup] =
    &[TrafficGroup::Repository, TrafficGroup::User, TrafficGroup::Address];

/// [`report_without_waiting`] ranks within the request only below this number of rows.
const MAX_INLINE_ROWS: i64 = 20_000;
/// Age at which a cached report is recomputed, and age at which it is no longer returned.
const REFRESH_AGE: DurationMs = 30_000;
const MAX_AGE: DurationMs = 2 * MINUTE;

/// Parameters of the traffic report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TopQuery {
    /// List only this dimension. Defaults to repositories, users and addresses.
    by: Option<TrafficGroup>,
    /// The measure to rank by. Defaults to `cpu`.
    sort: Option<TrafficSort>,
    /// Length of the period, at most one day. Defaults to five minutes.
    window_ms: Option<DurationMs>,
    /// Count only the traffic of this fileserver.
    fileserver: Option<String>,
    /// Maximum number of entries per dimension, at most 1,000. Defaults to 5, or 20 with `by`.
    limit: Option<i64>,
}

/// Builds the report.
///
/// # Errors
/// Fails if the period is out of range, the fileserver does not exist, or on a database error.
pub async fn report(admin: &Admin, query: TopQuery) -> Result<TrafficReport, AdminError> {
    let window = query.window_ms.unwrap_or(DEFAULT_WINDOW);
    if !(1..=MAX_WINDOW).contains(&window) {
        return Err(AdminError::bad_request("the period must be longer than 0s and at most 1d")
            .hint("for longer periods, query the `traffic` view"));
    }
    let fileserver = match &query.fileserver {
        Some(name) => Some(fileservers::find(admin, name).await?.id),
        None => None,
    };
    let now = admin.db.now().await?;
    let since = (now - window) / MINUTE * MINUTE;
    let filter = TrafficFilter { since, fileserver, sort: query.sort.unwrap_or(TrafficSort::Cpu) };
    let (dimensions, default_limit) = match &query.by {
        Some(dimension) => (std::slice::from_ref(dimension), 20),
        None => (DEFAULT_DIMENSIONS, 5),
    };
    let limit = query.limit.unwrap_or(default_limit).clamp(1, MAX_LIMIT);
    let mut top = Vec::new();
    for &dimension in dimensions {
        let mut entries = traffic::heaviest(&admin.db, dimension, filter, limit).await?;
        if dimension == TrafficGroup::Repository {
            name_repositories(admin, &mut entries).await?;
        }
        top.append(&mut entries);
    }
    // Only operations are stored completely. They are read last, so that the growing current minute
    // cannot make an entry exceed the total.
    let operations =
        traffic::heaviest(&admin.db, TrafficGroup::Operation, filter, MAX_LIMIT).await?;
    Ok(TrafficReport { now, since, total: sum(&operations), top })
}

/// Like [`report`], but a period with much traffic is ranked in the background. Returns the latest
/// result, or `None` if there is none yet.
///
/// # Errors
/// As [`report`]. An error in the background is returned by the next call.
pub async fn report_without_waiting(
    admin: &Admin,
    query: TopQuery,
) -> Result<Option<TrafficReport>, AdminError> {
    let now = admin.db.now().await?;
    let since = now.saturating_sub(query.window_ms.unwrap_or(DEFAULT_WINDOW)) / MINUTE * MINUTE;
    if traffic::is_cheap_to_rank(&admin.db, since, MAX_INLINE_ROWS).await? {
        return report(admin, query).await.map(Some);
    }
    let (owner, ranked) = (admin.clone(), query.clone());
    admin.sampler.rankings.latest(query, now, async move { report(&owner, ranked).await })
}

/// Reports that were computed in the background.
#[derive(Debug, Default)]
pub(super) struct RankingCache(Mutex<Rankings>);

#[derive(Debug, Default)]
struct Rankings {
    reports: Vec<(TopQuery, TrafficReport)>,
    /// At most one task, which bounds the load on the database.
    running: JoinSet<Result<(TopQuery, TrafficReport), AdminError>>,
}

impl RankingCache {
    /// Returns the cached report, and starts `compute` if the report is missing or due.
    fn latest(
        &self,
        query: TopQuery,
        now: Timestamp,
        compute: impl Future<Output = Result<TrafficReport, AdminError>> + Send + 'static,
    ) -> Result<Option<TrafficReport>, AdminError> {
        let mut state = self.0.lock();
        if let Some(Ok(finished)) = state.running.try_join_next() {
            let finished = finished?;
            state.reports.retain(|(key, _)| *key != finished.0);
            state.reports.push(finished);
        }
        state.reports.retain(|(_, cached)| (now - cached.now).abs() < MAX_AGE);
        let found = state.reports.iter().find(|(key, _)| *key == query);
        let found = found.map(|(_, cached)| cached.clone());
        let is_due = found.as_ref().is_none_or(|cached| now - cached.now >= REFRESH_AGE);
        if is_due && state.running.is_empty() {
            state.running.spawn(async move { compute.await.map(|computed| (query, computed)) });
        }
        Ok(found)
    }
}

/// Replaces repository IDs with names. A purged repository is `@ID`, like a removed one.
async fn name_repositories(admin: &Admin, entries: &mut [TrafficEntry]) -> Result<(), AdminError> {
    let id_of = |entry: &TrafficEntry| entry.name.parse().ok().map(RepositoryId);
    let ids: Vec<RepositoryId> = entries.iter().filter_map(id_of).collect();
    let known = repositories::by_ids(&admin.db, &ids).await?;
    for entry in entries {
        let id = id_of(entry);
        let found = known.iter().find(|repository| Some(repository.id) == id);
        entry.name = found.map_or_else(|| format!("@{}", entry.name), |found| found.name.clone());
    }
    Ok(())
}

fn sum(entries: &[TrafficEntry]) -> TrafficTotals {
    let total = |field: fn(&TrafficTotals) -> i64| {
        entries.iter().map(|entry| field(&entry.totals)).fold(0, i64::saturating_add)
    };
    TrafficTotals {
        requests: total(|totals| totals.requests),
        cpu_ms: total(|totals| totals.cpu_ms),
        bytes: total(|totals| totals.bytes),
        wait_ms: total(|totals| totals.wait_ms),
        cache_hits: total(|totals| totals.cache_hits),
        queued: total(|totals| totals.queued),
        shed: total(|totals| totals.shed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cached_report_is_refreshed_and_expires() {
        let cache = RankingCache::default();
        // Returns the time of the cached report, then lets the background task finish.
        let request = async |now: Timestamp, limit: i64| {
            let query = TopQuery { limit: Some(limit), ..TopQuery::default() };
            let computed =
                TrafficReport { now, since: 0, total: TrafficTotals::default(), top: Vec::new() };
            let found = cache.latest(query, now, std::future::ready(Ok(computed))).unwrap();
            tokio::task::yield_now().await;
            found.map(|cached| cached.now)
        };
        assert_eq!(request(0, 1).await, None);
        assert_eq!(request(1, 1).await, Some(0));
        assert_eq!(request(REFRESH_AGE, 1).await, Some(0));
        assert_eq!(request(REFRESH_AGE + 1, 1).await, Some(REFRESH_AGE));
        assert_eq!(request(REFRESH_AGE + 2, 2).await, None, "a different query");
        assert_eq!(request(REFRESH_AGE + MAX_AGE, 1).await, None);
    }
}
