//! API types for findings, attempts, repairs and limits.

use super::{AttemptRow, BacklogRow, ClosedFindingRow, LiveAttemptRow};
use serde::{Deserialize, Serialize};
use trued_model::{DurationMs, Timestamp};
use utoipa::ToSchema;

/// IDs of the findings that match a filter: the snapshot for a bulk action.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BacklogIds {
    /// Finding IDs in ascending order.
    pub ids: Vec<i64>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<i64>,
}

/// Request for a bulk action on findings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BulkActionRequest {
    /// Finding IDs.
    pub ids: Vec<i64>,
    /// Reason for the audit log.
    pub reason: String,
    /// Description of the filter that selected them, for the audit log.
    #[serde(default)]
    pub filter: String,
    /// For bump: the new priority, 0 to 999.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<i32>,
    /// For cancel: how long to wait before starting a new attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<DurationMs>,
}

/// Result of a bulk action.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BulkActionResponse {
    /// Number of selected findings that were changed.
    pub moved: u64,
}

/// A finding with its history.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FindingDetails {
    /// Time of the request.
    pub now: Timestamp,
    /// The finding, if it is open.
    pub open: Option<BacklogRow>,
    /// The finding, if it is closed.
    pub closed: Option<ClosedFindingRow>,
    /// Values of the row that the goal returned.
    pub evidence: serde_json::Value,
    /// The active attempt, then earlier attempts, newest first.
    pub attempts: Vec<AttemptRow>,
}

/// Queued and running attempts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AttemptList {
    /// Time of the request.
    pub now: Timestamp,
    /// Attempts, sorted by ID.
    pub attempts: Vec<LiveAttemptRow>,
    /// Whether more attempts follow this page.
    pub more: bool,
}

/// Request to cancel an attempt.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CancelAttemptRequest {
    /// Reason for the audit log.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// All limits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LimitList {
    /// The fleet-wide limit, then the limits of each repair.
    pub limits: Vec<LimitDetails>,
}

trued_model::words!(
    /// Source of a limit's effective value.
    LimitSource, "limit source" {
        /// The repair file.
        File = "file",
        /// The configuration.
        Configuration = "configuration",
        /// An override set by an operator.
        RunTime = "run time",
    }
);

/// A limit with its effective value and source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LimitDetails {
    /// `REPAIR.KEY`, or `fleet.in_flight`.
    pub name: String,
    /// Effective value.
    pub value: i64,
    /// Source of the value.
    pub owner: LimitSource,
    /// Value in the repair file or the configuration.
    pub configured: i64,
    /// Allowed range.
    pub allowed: String,
    /// User who overrode it at run time.
    pub actor: Option<String>,
    /// When it was overridden.
    pub at: Option<Timestamp>,
    /// Reason for the override.
    pub reason: Option<String>,
}

/// Request to override a limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetLimitRequest {
    /// New value, in the syntax of the file; null removes the override.
    #[serde(default)]
    pub value: Option<String>,
    /// Reason for the audit log.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// All repairs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepairList {
    /// Repairs, sorted by name.
    pub repairs: Vec<RepairDetails>,
}

/// A repair with its effective limits.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepairDetails {
    /// Repair name.
    pub name: String,
    /// Description of the repair.
    pub summary: String,
    /// Kind of subject that it applies to.
    pub subject: String,
    /// The step that it runs.
    pub step: String,
    /// Command line, if the step runs an external program.
    pub exec: Vec<String>,
    /// Number of queued or running attempts.
    pub in_flight: i64,
    /// Effective limits.
    pub limits: Vec<LimitDetails>,
    /// Base timeout without progress, in milliseconds.
    pub deadline_ms: DurationMs,
    /// Additional timeout per GiB, in milliseconds.
    pub per_gib_ms: DurationMs,
    /// Initial retry backoff, in milliseconds.
    pub first_ms: DurationMs,
    /// Maximum retry backoff, in milliseconds.
    pub max_ms: DurationMs,
    /// Number of ineffective attempts after which the next takes the write lock.
    pub lock_after: i32,
    /// Number of ineffective attempts after which the finding is stuck and needs an operator.
    pub stuck_after: i32,
}
