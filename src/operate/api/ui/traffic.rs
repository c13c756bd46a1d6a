//! The traffic page: rates over time, and the heaviest repositories, users and addresses.

use super::chart::{Chart, ChartParams, requests, usage};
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
use trued_api_types::Period;
use trued_api_types::{TopQuery, TrafficReport};
use trued_db::report::rows::{TrafficEntry, TrafficGroup, TrafficSort};
use trued_model::traffic::TrafficTotals;
use trued_model::units::percent;

/// Rows per table.
const MAX_ROWS: i64 = 10;
/// The windows that can be ranked, in minutes. `trued top` accepts longer ones.
const WINDOWS: [i64; 3] = [5, 15, 60];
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
    period: Period,
    client_charts: [Chart; 3],
    fileserver_charts: [Chart; 4],
    /// Whether the fileservers' charts cover less than `period`.
    is_shortened: bool,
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

/// `GET /traffic?sort=&minutes=&period=`
pub async fn show(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<TrafficParams>,
    Query(charts): Query<ChartParams>,
) -> PageResult {
    let period = charts.period();
    let sort = params.sort.unwrap_or(TrafficSort::Cpu);
    let minutes = params.minutes.filter(|minutes| WINDOWS.contains(minutes)).unwrap_or(WINDOWS[0]);
    let query = TopQuery {
        sort: Some(sort),
        window_ms: Some(Duration::from_mins(minutes.unsigned_abs()).into()),
        limit: Some(MAX_ROWS),
        ..TopQuery::default()
    };
    let report = top::report_without_waiting(&admin, query).await?;
    let trends = trends::read(&admin, period).await?;
    let served = trends::fleet_traffic(&admin, &trends).await?;

    let tab = |label: String, measure: TrafficSort, window: i64| Tab {
        label,
        url: format!("/traffic?sort={measure}&minutes={window}&period={period}"),
        is_current: measure == sort && window == minutes,
    };
    let measures = MEASURES.map(|(measure, label)| tab(label.to_owned(), measure, minutes));
    let windows = WINDOWS.map(|window| tab(format!("{window} min"), sort, window));

    page(&TrafficPage {
        layout: PageLayout::new("/traffic", &user),
        period,
        client_charts: [
            requests::errors(&trends),
            requests::latency_range(&trends.reads, "reads", "Read latency"),
            requests::latency_range(&trends.pushes, "pushes", "Push latency"),
        ],
        fileserver_charts: [
            usage::requests(&served.points, served.period, "Requests to fileservers"),
            usage::cache_hits(&served.points),
            usage::bytes(&served.points, served.period),
            usage::cpu(&served.points, served.period),
        ],
        is_shortened: served.period != period,
        sort,
        minutes,
        tabs: [("Rank by", measures.into()), ("Over", windows.into())],
        is_pending: report.is_none(),
        report: report.unwrap_or_else(|| TrafficReport {
            now: trends.now,
            since: trends.now,
            total: TrafficTotals::default(),
            top: Vec::new(),
        }),
    })
}
