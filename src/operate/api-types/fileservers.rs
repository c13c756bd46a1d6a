//! API types for fileservers.

use crate::operation::{mutation, operations};
use crate::{ChangeResponse, FleetMembership, MaintenanceLease};
use serde::{Deserialize, Serialize};
use trued_model::fleet::{DiskState, Health, Inodes, Intent};
use trued_model::key::PublicKey;
use trued_model::labels::Labels;
use trued_model::{ByteSize, Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum FileserverOperation;

    ListFileservers {
        id: "fileservers_list",
        summary: "List fileservers",
        method: Get,
        path: "/fileservers",
        role: Viewer,
        response: FileserverList,
    }

    AddFileserver {
        id: "fileservers_add",
        summary: "Add a fileserver",
        method: Post,
        path: "/fileservers",
        role: Admin,
        request: Json<AddFileserverRequest>,
        response: FleetMembership,
    }

    GetFileserver(name: String) {
        id: "fileservers_show",
        summary: "Get a fileserver",
        method: Get,
        path: "/fileservers/{name}",
        role: Viewer,
        response: FileserverDetails,
    }

    SetIntent(name: String) {
        id: "fileservers_set_intent",
        summary: "Set a fileserver's intent",
        method: Put,
        path: "/fileservers/{name}/intent",
        role: Operator,
        request: Json<SetIntentRequest>,
        response: ChangeResponse,
    }

    SetUrl(name: String) {
        id: "fileservers_set_url",
        summary: "Set the URL of a fileserver's agent",
        method: Put,
        path: "/fileservers/{name}/url",
        role: Admin,
        request: Json<SetUrlRequest>,
        response: ChangeResponse,
    }

    SetWeight(name: String) {
        id: "fileservers_set_weight",
        summary: "Set a fileserver's placement weight",
        method: Put,
        path: "/fileservers/{name}/weight",
        role: Operator,
        request: Json<SetWeightRequest>,
        response: ChangeResponse,
    }

    SetZone {
        id: "fileservers_set_zone",
        summary: "Set or remove the zone of racks, all or none",
        method: Post,
        path: "/racks/zone",
        role: Admin,
        request: Json<SetZoneRequest>,
        response: ChangeResponse,
    }
}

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
    /// The zone of its rack. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Desired state, set by operators.
    pub intent: Intent,
    /// Last observed health.
    pub health: Health,
    /// Whether its replicas count towards replication factors.
    pub counts_for_replication: bool,
    /// Number of replicas.
    pub replicas: i64,
    /// Bytes used.
    pub disk_used: ByteSize,
    /// Bytes available for new replicas.
    pub disk_free: ByteSize,
    /// Used percentage of its inodes. Absent unless it is higher than that of its bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inode_percent: Option<i64>,
    /// Placement weight in percent. 100 is normal, and 0 means no new replicas.
    pub weight: i64,
    /// Labels, for goals to select on.
    pub labels: Labels,
    /// Its maintenance lease. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<MaintenanceLease>,
    /// Progress of the agent's first inventory scan since it started. Absent once that has
    /// finished, and while the fileserver is offline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_scan_percent: Option<i64>,
}

impl FileserverSummary {
    /// Whether it is not online, and a maintenance lease says that this is planned.
    pub fn is_stopped_as_planned(&self) -> bool {
        self.maintenance.is_some() && self.health != Health::Online
    }

    /// Returns its health for display: `maintenance` if it is stopped as planned.
    pub fn condition(&self) -> &'static str {
        if self.is_stopped_as_planned() { "maintenance" } else { self.health.as_str() }
    }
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
    pub offline_ms: Millis,
    /// Since when its storage root has differed from the one that held its replicas.
    pub empty_since: Option<Timestamp>,
    /// Usable capacity in bytes.
    pub capacity: ByteSize,
    /// Its inodes.
    #[serde(default)]
    pub inodes: Inodes,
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
    /// An ID that changes each time the agent starts.
    #[serde(default)]
    pub start_id: Option<String>,
    /// Number of stale replicas that can be repaired, up to 100,000; null until the agent's
    /// inventory has been compared since it started.
    #[serde(default)]
    pub stale_replicas: Option<i64>,
}

impl FileserverDetails {
    /// Returns disk utilization in percent.
    pub fn utilization(&self) -> i64 {
        self.inodes.utilization(self.row.disk_used, self.capacity)
    }
}

mutation! {
    /// Request to add a fileserver.
    pub struct AddFileserverRequest {
        /// Fileserver name.
        pub name: String,
        /// The fileserver's rack.
        pub rack: String,
        /// The zone of its rack. A rack without a zone adopts it, and any other must already be
        /// in it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub zone: Option<String>,
        /// URL of the fileserver's agent.
        pub url: String,
        /// The agent's public key. The CLI generates the key pair; the private key is never sent.
        pub public_key: PublicKey,
    }
}

mutation! {
    /// Request to change a fileserver's intent.
    pub struct SetIntentRequest {
        /// The new intent.
        pub intent: Intent,
    }
}

mutation! {
    /// Request to change the URL of a fileserver's agent.
    pub struct SetUrlRequest {
        /// URL of the fileserver's agent.
        pub url: String,
    }
}

mutation! {
    /// Request to change the zone of racks.
    pub struct SetZoneRequest {
        /// Rack names.
        pub racks: Vec<String>,
        /// The new zone, or null for none.
        pub zone: Option<String>,
    }
}

/// Maximum placement weight of a fileserver, in percent.
pub const MAX_WEIGHT: u32 = 1_000;

/// Marks a fileserver that a roll quiesced and will return to service. It outlives a failed roll,
/// until someone sets the intent.
pub const ROLL_QUIESCED_LABEL: &str = "roll-quiesced";
/// Marks a fileserver that a roll still has to do. The value identifies the command.
pub const ROLL_PENDING_LABEL: &str = "roll";
/// Set by an operator. Unlike removing [`ROLL_PENDING_LABEL`], it leaves the roll unfinished.
pub const ROLL_SKIP_LABEL: &str = "roll-skip";
pub const ROLL_LABELS: [&str; 3] = [ROLL_QUIESCED_LABEL, ROLL_PENDING_LABEL, ROLL_SKIP_LABEL];

mutation! {
    /// Request to change a fileserver's placement weight.
    pub struct SetWeightRequest {
        /// The new weight in percent, 0 to 1000. 100 is normal, and 0 means no new replicas.
        pub weight: u32,
    }
}
