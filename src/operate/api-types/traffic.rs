//! API types for the report of the heaviest Git traffic.

use crate::operation::operations;
use serde::{Deserialize, Serialize};
use trued_db::report::rows::{TrafficEntry, TrafficGroup, TrafficSort};
use trued_model::traffic::TrafficTotals;
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum TrafficOperation;

    GetTraffic {
        id: "top_show",
        summary: "List the heaviest repositories, users and addresses",
        method: Get,
        path: "/top",
        role: Viewer,
        request: Query<TopQuery>,
        response: TrafficReport,
    }
}

/// The heaviest Git traffic of a recent period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrafficReport {
    /// Time of the request, and end of the period.
    pub now: Timestamp,
    /// Start of the period, rounded down to a whole minute.
    pub since: Timestamp,
    /// All traffic of the period, including traffic that is not listed.
    pub total: TrafficTotals,
    /// Entries by dimension, heaviest first.
    pub top: Vec<TrafficEntry>,
}

/// Parameters of the traffic report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TopQuery {
    /// List only this dimension. Defaults to repositories, users and addresses.
    pub by: Option<TrafficGroup>,
    /// The measure to rank by. Defaults to `cpu`.
    pub sort: Option<TrafficSort>,
    /// Length of the period, at most one day. Defaults to five minutes.
    pub window_ms: Option<Millis>,
    /// Count only the traffic of this fileserver.
    pub fileserver: Option<String>,
    /// Maximum number of entries per dimension, at most 1,000. Defaults to 5, or 20 with `by`.
    pub limit: Option<i64>,
}
