//! API types for the fleet-wide totals in the status.

use serde::{Deserialize, Serialize};
use trued_model::fleet::Availability;
use trued_model::grant::Role;
use trued_model::humanize::percent;
use trued_model::{DurationMs, Timestamp};
use utoipa::ToSchema;

/// How many components of one role are up and down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoleCount {
    /// The role. `agent` stands for the fileservers, without retired and lost ones.
    pub role: Role,
    /// Number of components that respond.
    pub up: i64,
    /// Names of the components that do not respond.
    pub down: Vec<String>,
}

impl RoleCount {
    /// Returns the number of components of the role.
    #[must_use]
    pub fn total(&self) -> i64 {
        self.up.saturating_add(i64::try_from(self.down.len()).unwrap_or(i64::MAX))
    }

    /// Whether the role has components and all of them are down.
    #[must_use]
    pub const fn is_outage(&self) -> bool {
        self.up == 0 && !self.down.is_empty()
    }
}

/// Repositories by availability, as defined by the view `repository_health`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryCounts {
    /// When the count started. It is cached if it is slow.
    pub counted_at: Timestamp,
    /// Repositories with as many healthy replicas as their replication factor.
    pub healthy: i64,
    /// Repositories that lack a healthy replica but accept reads and pushes.
    pub degraded: RepositoryGroup,
    /// Repositories that accept reads but lack a write quorum.
    pub read_only: RepositoryGroup,
    /// Repositories without a healthy replica.
    pub unavailable: RepositoryGroup,
}

impl RepositoryCounts {
    /// Returns the number of repositories with this availability.
    #[must_use]
    pub const fn of(&self, availability: Availability) -> i64 {
        match availability {
            Availability::Healthy => self.healthy,
            Availability::Degraded => self.degraded.count,
            Availability::ReadOnly => self.read_only.count,
            Availability::Unavailable => self.unavailable.count,
        }
    }

    /// Returns the number of repositories, without removed ones.
    #[must_use]
    pub const fn total(&self) -> i64 {
        self.healthy + self.degraded.count + self.read_only.count + self.unavailable.count
    }
}

/// The repositories of one availability.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryGroup {
    /// Number of repositories.
    pub count: i64,
    /// Names of up to two of them.
    pub examples: Vec<String>,
}

/// Disk space of the fileservers that are not offline, retired or lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CapacitySummary {
    /// Usable capacity in bytes.
    pub total: i64,
    /// Bytes used.
    pub used: i64,
    /// Bytes available for new replicas.
    pub free: i64,
    /// Utilization of the fullest fileserver, in percent.
    pub max_utilization: i64,
}

impl CapacitySummary {
    /// Returns the fleet's utilization in percent.
    #[must_use]
    pub fn utilization(&self) -> i64 {
        percent(self.used, self.total)
    }
}

/// Git traffic of the last few minutes, from the view `traffic`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrafficSummary {
    /// Length of the period, which ends now.
    pub period_ms: DurationMs,
    /// Requests to fileservers.
    pub requests: i64,
    /// Bytes sent and received.
    pub bytes: i64,
    /// Requests served from the fetch cache.
    pub cache_hits: i64,
    /// Requests that were shed because of overload.
    pub shed: i64,
    /// Finished pushes.
    pub pushes: i64,
}

impl TrafficSummary {
    /// Converts one of the totals to a rate per minute, rounded up.
    #[must_use]
    pub fn per_minute(&self, total: i64) -> i64 {
        let period = self.period_ms.max(1);
        total.saturating_mul(60_000).saturating_add(period - 1) / period
    }

    /// Returns the percentage of requests served from the fetch cache, or `None` without requests.
    #[must_use]
    pub fn cache_hit_percent(&self) -> Option<i64> {
        (self.requests > 0).then(|| percent(self.cache_hits, self.requests))
    }
}
