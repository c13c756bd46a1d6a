//! API types for evacuating, stopping and replacing fileservers.

use crate::operation::operations;
use crate::{ChangeRequest, ChangeResponse};
use serde::{Deserialize, Serialize};
use trued_model::{ByteSize, Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum DrainOperation;

    ListDrains {
        id: "drains_list",
        summary: "List evacuations with progress and blockers",
        method: Get,
        path: "/drains",
        role: Viewer,
        request: Query<DrainQuery>,
        response: DrainList,
    }

    EvacuateFileservers {
        id: "drains_begin",
        summary: "Evacuate fileservers, all or none",
        method: Post,
        path: "/drains",
        role: Operator,
        request: Json<EvacuateRequest>,
        response: ChangeResponse,
    }

    MarkLost(name: String) {
        id: "drains_lost",
        summary: "Mark a fileserver as permanently lost",
        method: Post,
        path: "/fileservers/{name}/lost",
        role: Operator,
        request: Json<ChangeRequest>,
        response: ChangeResponse,
    }

    AcceptEmpty(name: String) {
        id: "drains_accept_empty",
        summary: "Confirm a disk replacement and rebuild its replicas",
        method: Post,
        path: "/fileservers/{name}/accept-empty",
        role: Operator,
        request: Json<ChangeRequest>,
        response: ChangeResponse,
    }

    TakeMaintenanceLease {
        id: "maintenance_leases_request",
        summary: "Take a maintenance lease if the fileservers can be stopped safely",
        method: Post,
        path: "/maintenance-leases",
        role: Operator,
        request: Json<MaintenanceLeaseRequest>,
        response: MaintenanceLeaseResponse,
    }

    ReleaseMaintenanceLeases {
        id: "maintenance_leases_release",
        summary: "Release maintenance leases",
        method: Post,
        path: "/maintenance-leases/release",
        role: Operator,
        request: Json<ReleaseLeaseRequest>,
        response: ChangeResponse,
    }
}

/// Request to evacuate fileservers, all or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EvacuateRequest {
    /// Fileserver names.
    pub fileservers: Vec<String>,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Only check that the evacuation is feasible.
    #[serde(default)]
    pub dry_run: bool,
}

/// Evacuations in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainList {
    /// One entry per fileserver.
    pub drains: Vec<DrainDetails>,
}

/// Progress of a fileserver's evacuation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainDetails {
    /// Fileserver name.
    pub name: String,
    /// When the evacuation started.
    pub since: Timestamp,
    /// Number of replicas at the start.
    pub replicas: i64,
    /// Number of replicas remaining.
    pub left: i64,
    /// Estimated time remaining at the current rate; null if no replica has moved yet or all have.
    #[serde(default)]
    pub seconds_left: Option<i64>,
    /// The limit that defers most of its repairs, such as `per_fileserver on fs-07`; null if there
    /// is none.
    #[serde(default)]
    pub bottleneck: Option<String>,
    /// Size of the remaining replicas. Above 10,000 replicas it is scaled from a total up to a
    /// minute old.
    pub bytes: ByteSize,
    /// Number of Git processes in the agent's last status.
    pub processes: i64,
    /// Whether an operator marked the fileserver as lost.
    pub lost: bool,
    /// When the replica count last changed.
    pub moved_at: Timestamp,
    /// Whether no replicas remain and a later status reported no running processes.
    pub done: bool,
    /// Current blockers. Up to a minute old, and a sample while over 2,000 replicas are left.
    pub blockers: Vec<DrainBlocker>,
}

/// Something that blocks an evacuation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainBlocker {
    /// The affected repository or fileserver.
    pub subject: String,
    /// Why it blocks the evacuation.
    pub reason: String,
}

/// Evacuation progress as shown by `status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainSummary {
    /// Fileserver name.
    pub name: String,
    /// Progress in percent.
    pub percent: i64,
    /// Number of replicas remaining.
    pub left: i64,
    /// Estimated time remaining at the current rate.
    pub seconds_left: Option<i64>,
    /// Number of Git processes in the agent's last status.
    pub processes: i64,
    /// Whether an operator marked the fileserver as lost.
    pub lost: bool,
}

/// Request for a maintenance lease that permits stopping fileservers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceLeaseRequest {
    /// Fileserver names.
    pub fileservers: Vec<String>,
    /// Lease duration in milliseconds.
    pub lease_ms: Millis,
    /// A unique ID of up to 64 bytes, which makes the lease exclusive. Repeating the request before
    /// the lease expires renews it without a check, and the response has no counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Check without taking a lease.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to release maintenance leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReleaseLeaseRequest {
    /// Fileserver names.
    pub fileservers: Vec<String>,
    /// Release only the leases of this holder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// Reason for the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Planned maintenance of a fileserver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MaintenanceLease {
    /// When the lease expires.
    pub until: Timestamp,
    /// User who took it.
    pub by: String,
    /// Reason for the maintenance.
    pub reason: Option<String>,
}

/// Whether the fileservers can be stopped safely.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MaintenanceLeaseResponse {
    /// True if stopping is safe.
    pub ok: bool,
    /// Number of repositories with a replica on these fileservers.
    pub repositories: i64,
    /// Number of those that would lose their write quorum, or a quorum of an LFS object's copies.
    pub below_quorum: i64,
    /// Number of those that would lose only the latter.
    #[serde(default)]
    pub lacking_lfs: i64,
    /// Number of repositories that would lose either if one more of their fileservers stopped.
    pub at_risk: i64,
    /// Fileservers covered by other maintenance leases.
    pub stopped_by_others: Vec<String>,
    /// Requested fileservers whose lease has a different holder.
    #[serde(default)]
    pub taken: Vec<String>,
    /// The leases of those fileservers.
    #[serde(default)]
    pub taken_by: Vec<MaintenanceLease>,
    /// One repository that would lose a quorum; null if none would.
    #[serde(default)]
    pub example: Option<String>,
    /// Fileservers of the fleet that are not online.
    #[serde(default)]
    pub down: Vec<String>,
    /// When the lease expires; null if none was granted.
    pub until: Option<Timestamp>,
}

/// Query parameters of the drain list.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainQuery {
    /// Comma-separated fileserver names. Defaults to all fileservers being evacuated.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub fileservers: String,
}
