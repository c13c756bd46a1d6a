//! API types for fileservers.

use serde::{Deserialize, Serialize};
use trued_model::fleet::{DiskState, Health, Intent};
use trued_model::humanize::percent;
use trued_model::labels::Labels;
use trued_model::{DurationMs, Timestamp};
use utoipa::ToSchema;

/// All fileservers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FileserverList {
    /// Fileservers, sorted by name.
    pub fileservers: Vec<FileserverSummary>,
}

/// Summary of a fileserver.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FileserverSummary {
    /// Fileserver name.
    pub name: String,
    /// The fileserver's rack.
    pub rack: String,
    /// Desired state, set by operators.
    pub intent: Intent,
    /// Last observed health.
    pub health: Health,
    /// Whether its replicas count towards replication factors.
    pub counts_for_replication: bool,
    /// Number of replicas.
    pub replicas: i64,
    /// Bytes used.
    pub disk_used: i64,
    /// Bytes available for new replicas.
    pub disk_free: i64,
    /// Placement weight in percent. 100 is normal, and 0 means no new replicas.
    pub weight: i64,
    /// Labels, for goals to select on.
    pub labels: Labels,
}

/// Full details of a fileserver.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FileserverDetails {
    /// The fields shown in the list.
    #[serde(flatten)]
    pub row: FileserverSummary,
    /// Number of open findings about the fileserver or its replicas.
    #[serde(default)]
    pub findings: i64,
    /// URL of the agent.
    pub url: String,
    /// When its health last changed.
    pub health_since: Timestamp,
    /// Time spent offline, summed over flaps.
    pub offline_ms: DurationMs,
    /// Since when its storage root has differed from the one that held its replicas.
    pub empty_since: Option<Timestamp>,
    /// Usable capacity in bytes.
    pub capacity: i64,
    /// The last reported condition of its disk.
    pub disk_state: DiskState,
    /// Load average, in thousandths.
    pub load: i64,
    /// Number of running Git processes.
    pub processes: i64,
    /// Number of reads that have been running for over a minute.
    #[serde(default)]
    pub long_reads: i64,
    /// Version of the agent.
    pub agent_version: Option<String>,
    /// Version of git.
    pub git_version: Option<String>,
    /// When its last status was received.
    pub seen_at: Option<Timestamp>,
}

impl FileserverDetails {
    /// Returns disk utilization in percent.
    #[must_use]
    pub fn utilization(&self) -> i64 {
        percent(self.row.disk_used, self.capacity)
    }
}
