//! API types for the fleet-wide totals in the status.

use serde::{Deserialize, Serialize};
use trued_model::grant::Role;
use trued_model::units::percent;
use trued_model::{ByteSize, Millis};
use utoipa::ToSchema;

const MILLIS_PER_MINUTE: i64 = 60_000;

/// How many components of one role are up and down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoleCount {
    /// The role. `agent` stands for the fileservers, without retired and lost ones.
    pub role: Role,
    /// Number of components that respond.
    pub up: i64,
    /// Names of the components that do not respond.
    pub down: Vec<String>,
    /// Names of the fileservers that are offline under a maintenance lease. `down` omits them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maintenance: Vec<String>,
}

impl RoleCount {
    /// Returns the number of components of the role.
    pub fn total(&self) -> i64 {
        let stopped = self.down.len() + self.maintenance.len();
        self.up.saturating_add(i64::try_from(stopped).unwrap_or(i64::MAX))
    }

    /// Whether the role has components and all of them are down.
    pub const fn is_outage(&self) -> bool {
        self.up == 0 && !self.down.is_empty()
    }
}

/// Disk space of the fileservers that are not offline, retired or lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CapacitySummary {
    /// Usable capacity in bytes.
    pub total: ByteSize,
    /// Bytes used.
    pub used: ByteSize,
    /// Bytes available for new replicas.
    pub free: ByteSize,
    /// Utilization of the fullest fileserver, in percent of its bytes or inodes.
    pub max_utilization: i64,
    /// Whether that figure is one of inodes. Absent if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inodes_are_scarcer: bool,
}

impl CapacitySummary {
    /// Returns the fleet's utilization in percent.
    pub fn utilization(&self) -> i64 {
        self.used.percent_of(self.total)
    }
}

/// Git traffic of the last few minutes, from the view `traffic`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrafficSummary {
    /// Length of the period, which ends now.
    pub period_ms: Millis,
    /// Requests to fileservers.
    pub requests: i64,
    /// Bytes sent and received.
    pub bytes: ByteSize,
    /// Requests served from the fetch cache.
    pub cache_hits: i64,
    /// Requests that were shed because of overload.
    pub shed: i64,
    /// Finished pushes.
    pub pushes: i64,
}

impl TrafficSummary {
    /// Converts one of the totals to a rate per minute, rounded up.
    pub fn per_minute(&self, total: i64) -> i64 {
        let period = self.period_ms.0.max(1);
        total.saturating_mul(MILLIS_PER_MINUTE).saturating_add(period - 1) / period
    }

    /// Returns the percentage of requests served from the fetch cache, or `None` without requests.
    pub fn cache_hit_percent(&self) -> Option<i64> {
        (self.requests > 0).then(|| percent(self.cache_hits, self.requests))
    }
}
