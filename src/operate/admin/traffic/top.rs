//! Reports the heaviest repositories, users and addresses of a recent period.

use crate::error::AdminError;
use crate::lookup::find_fileserver;
use crate::state::Admin;
use crate::validate::positive_duration;
use std::time::Duration;
use trued_api_types::{TopQuery, TrafficReport};
use trued_db::report::rows::{TrafficEntry, TrafficGroup, TrafficSort};
use trued_db::report::traffic::{self, TrafficFilter};
use trued_db::storage::repositories;
use trued_model::Millis;
use trued_model::id::RepositoryId;
use trued_model::traffic::TrafficTotals;

const MINUTE: Duration = Duration::from_mins(1);
const DEFAULT_WINDOW: Duration = Duration::from_mins(5);
const MAX_WINDOW: Duration = Duration::from_hours(24);
const DEFAULT_LIMIT: i64 = 20;
/// Entries per dimension if the query names none, so that all of them fit on one screen.
const DEFAULT_OVERVIEW_LIMIT: i64 = 5;
const MAX_LIMIT: i64 = 1_000;
const DEFAULT_DIMENSIONS: &[TrafficGroup] =
    &[TrafficGroup::Repository, TrafficGroup::User, TrafficGroup::Address];

/// [`report_without_waiting`] ranks within the request only below this number of rows.
const MAX_INLINE_ROWS: i64 = 20_000;

/// Ranks the traffic of the requested period.
pub async fn report(admin: &Admin, query: TopQuery) -> Result<TrafficReport, AdminError> {
    let window = query.window_ms.unwrap_or(DEFAULT_WINDOW.into());
    let Some(window) = positive_duration(window, MAX_WINDOW) else {
        return Err(AdminError::bad_request("the period must be longer than 0s and at most 1d")
            .hint("for longer periods, query the `traffic` view"));
    };
    let fileserver = match &query.fileserver {
        Some(name) => Some(find_fileserver(admin, name).await?.id),
        None => None,
    };

    let now = admin.db.now().await?;
    let since = (now - window).floor(MINUTE);
    let filter = TrafficFilter { since, fileserver, sort: query.sort.unwrap_or(TrafficSort::Cpu) };
    let (dimensions, default_limit) = match &query.by {
        Some(dimension) => (std::slice::from_ref(dimension), DEFAULT_LIMIT),
        None => (DEFAULT_DIMENSIONS, DEFAULT_OVERVIEW_LIMIT),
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
/// An error in the background is returned by the next call.
pub async fn report_without_waiting(
    admin: &Admin,
    query: TopQuery,
) -> Result<Option<TrafficReport>, AdminError> {
    let now = admin.db.now().await?;
    let window = query.window_ms.map_or(DEFAULT_WINDOW, Millis::to_duration);
    let since = (now - window).floor(MINUTE);
    if traffic::is_cheap_to_rank(&admin.db, since, MAX_INLINE_ROWS).await? {
        return report(admin, query).await.map(Some);
    }

    let task_admin = admin.clone();
    let task_query = query.clone();
    admin.rankings.latest(query, now, async move { report(&task_admin, task_query).await })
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
    let mut total = TrafficTotals::default();
    for entry in entries {
        total.merge(&entry.totals);
    }
    total
}
