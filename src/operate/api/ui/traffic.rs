//! The traffic page: rates over time, and the heaviest repositories, users and addresses.

use super::chart::Chart;
use super::filters;
use super::layout::{PageLayout, PageResult, page, url_encode};
use crate::auth::UiUser;
use askama::Template;
use axum::extract::{Query, State};
use serde::Deserialize;
use std::time::Duration;
use trued_admin::Admin;
use trued_admin::monitoring::trends;
use trued_admin::traffic::top;
use trued_api_types::{TopQuery, TrafficReport};
use trued_model::humanize::percent;
use trued_model::report::{TrafficEntry, TrafficGroup, TrafficSort};
use trued_model::traffic::TrafficTotals;

/// Rows per table.
const MAX_ROWS: i64 = 10;
/// The periods that can be ranked, in minutes. `trued top` accepts longer ones.
const PERIODS: [i64; 3] = [5, 15, 60];
const MEASURES: [(TrafficSort, &str); 4] = [
    (TrafficSort::Cpu, "CPU time"),
    (TrafficSort::Bytes, "bytes"),
    (TrafficSort::Requests, "requests"),
    (TrafficSort::Wait, "queue time"),
];
const TABLES: [(TrafficGroup, &str, &str); 3] = [
    (TrafficGroup::Repository, "Top repositories", "Repository"),
    (TrafficGroup::User, "Top users", "User"),
    (TrafficGroup::Address, "Top addresses", "Address"),
];

/// Selects the ranking.
#[derive(Debug, Deserialize)]
pub struct TrafficParams {
    sort: Option<TrafficSort>,
    minutes: Option<i64>,
}

#[derive(Template)]
#[template(path = "traffic.html")]
struct TrafficPage {
    layout: PageLayout,
    charts: [Chart; 4],
    sort: TrafficSort,
    minutes: i64,
    tabs: [(&'static str, Vec<Tab>); 2],
    /// Empty while `is_pending`.
    report: TrafficReport,
    /// Whether the first ranking is still being computed.
    is_pending: bool,
}

/// A link that changes the ranking.
struct Tab {
    label: String,
    url: String,
    is_current: bool,
}

/// The ranking of one dimension.
struct Table<'a> {
    title: &'static str,
    /// Heading of the first column.
    column: &'static str,
    rows: Vec<&'a TrafficEntry>,
}

impl TrafficPage {
    fn tables(&self) -> [Table<'_>; 3] {
        TABLES.map(|(dimension, title, column)| {
            let rows = self.report.top.iter().filter(|row| row.dimension == dimension).collect();
            Table { title, column, rows }
        })
    }

    /// Returns an entry's percentage of all traffic, by the measure of the ranking.
    fn share(&self, entry: &TrafficEntry) -> i64 {
        let measure = |totals: &TrafficTotals| match self.sort {
            TrafficSort::Cpu => totals.cpu_ms.0,
            TrafficSort::Bytes => totals.bytes.as_i64(),
            TrafficSort::Requests => totals.requests,
            TrafficSort::Wait => totals.wait_ms.0,
        };
        percent(measure(&entry.totals), measure(&self.report.total).max(1))
    }
}

/// Returns the path of an entry's page. Only repositories that still exist have one.
fn link(entry: &TrafficEntry) -> Option<String> {
    // The report names a repository that no longer exists `@ID`.
    let has_page = entry.dimension == TrafficGroup::Repository && !entry.name.starts_with('@');
    has_page.then(|| format!("/repositories/{}", url_encode(&entry.name)))
}

/// `GET /traffic?sort=&minutes=`
pub async fn show(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<TrafficParams>,
) -> PageResult {
    let sort = params.sort.unwrap_or(TrafficSort::Cpu);
    let minutes = params.minutes.filter(|minutes| PERIODS.contains(minutes)).unwrap_or(PERIODS[0]);
    let query = TopQuery {
        sort: Some(sort),
        window_ms: Some(Duration::from_mins(minutes.unsigned_abs()).into()),
        limit: Some(MAX_ROWS),
        ..TopQuery::default()
    };
    let report = top::report_without_waiting(&admin, query).await?;
    let trends = trends::read(&admin).await?;

    let tab = |label: String, measure: TrafficSort, period: i64| Tab {
        label,
        url: format!("/traffic?sort={measure}&minutes={period}"),
        is_current: measure == sort && period == minutes,
    };
    let measures = MEASURES.map(|(measure, label)| tab(label.to_owned(), measure, minutes));
    let periods = PERIODS.map(|period| tab(format!("{period} min"), sort, period));

    page(&TrafficPage {
        layout: PageLayout::new("/traffic", &user),
        charts: [
            Chart::requests(&trends),
            Chart::cache_hits(&trends),
            Chart::bytes(&trends),
            Chart::cpu(&trends),
        ],
        sort,
        minutes,
        tabs: [("Rank by", measures.into()), ("Period", periods.into())],
        is_pending: report.is_none(),
        report: report.unwrap_or_else(|| TrafficReport {
            now: trends.now,
            since: trends.now,
            total: TrafficTotals::default(),
            top: Vec::new(),
        }),
    })
}
