//! Reports the heaviest repositories, users and addresses of a recent period.

use super::error::AdminError;
use super::fileservers;
use super::state::Admin;
use serde::Deserialize;
use trued_api_types::{TrafficEntry, TrafficGroup, TrafficReport, TrafficSort};
use trued_db::report::traffic::{self, TrafficFilter};
use trued_db::repositories;
use trued_model::DurationMs;
use trued_model::id::RepositoryId;
use trued_model::traffic::TrafficTotals;
use utoipa::ToSchema;

const MINUTE: DurationMs = 60_000;
const DEFAULT_WINDOW: DurationMs = 5 * MINUTE;
const MAX_WINDOW: DurationMs = 24 * 60 * MINUTE;
const MAX_LIMIT: i64 = 1_000;
const DEFAULT_DIMENSIONS: &[TrafficGroup] =
    &[TrafficGroup::Repository, TrafficGroup::User, TrafficGroup::Address];

/// Parameters of the traffic report.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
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
