//! API types for findings, attempts, repairs and limits.

use crate::ChangeResponse;
use crate::operation::{mutation_with_required_reason, operations};
use serde::{Deserialize, Serialize};
use trued_db::report::rows::{AttemptRow, BacklogRow, ClosedFindingRow, LiveAttemptRow};
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum WorkOperation;

    ListBacklog {
        id: "backlog_list",
        summary: "List open findings that need a repair",
        method: Get,
        path: "/backlog",
        role: Viewer,
        request: Query<BacklogQuery>,
        response: BacklogList,
    }

    ListBacklogIds {
        id: "work_ids",
        summary: "List the IDs of findings that match a filter",
        method: Get,
        path: "/backlog/ids",
        role: Viewer,
        request: Query<BacklogQuery>,
        response: BacklogIds,
    }

    GetFinding(id: i64) {
        id: "work_show",
        summary: "Get a finding with its history",
        method: Get,
        path: "/backlog/{id}",
        role: Viewer,
        response: FindingDetails,
    }

    RetryFindings {
        id: "work_retry",
        summary: "Retry selected findings that are stuck or backing off",
        method: Post,
        path: "/backlog/retry",
        role: Operator,
        request: Json<BulkActionRequest>,
        response: BulkActionResponse,
    }

    CancelFindings {
        id: "work_cancel",
        summary: "Cancel the attempts of selected findings",
        method: Post,
        path: "/backlog/cancel",
        role: Operator,
        request: Json<BulkActionRequest>,
        response: BulkActionResponse,
    }

    BumpFindings {
        id: "work_bump",
        summary: "Change the priority of selected findings",
        method: Post,
        path: "/backlog/bump",
        role: Operator,
        request: Json<BulkActionRequest>,
        response: BulkActionResponse,
    }

    ListAttempts {
        id: "work_attempts",
        summary: "List queued and running attempts",
        method: Get,
        path: "/attempts",
        role: Viewer,
        request: Query<AttemptQuery>,
        response: AttemptList,
    }

    ListRepairs {
        id: "work_repairs",
        summary: "List repairs with their effective limits",
        method: Get,
        path: "/repairs",
        role: Viewer,
        response: RepairList,
    }

    GetRepair(name: String) {
        id: "work_repair",
        summary: "Get a repair with its effective limits",
        method: Get,
        path: "/repairs/{name}",
        role: Viewer,
        response: RepairDetails,
    }

    ApproveBreakers {
        id: "circuit_breakers_approve",
        summary: "Release circuit breakers until their cause clears",
        method: Post,
        path: "/breakers/approve",
        role: Operator,
        request: Json<ApproveRequest>,
        response: ChangeResponse,
    }
}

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
    pub wait_ms: Option<Millis>,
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

trued_model::keyword_enum!(
    /// Source of a limit's effective value.
    LimitSource, "limit source" {
        /// The repair file.
        File = "file",
        /// `policy.toml`, or its default.
        Policy = "policy",
        /// A temporary exception.
        Exception = "exception",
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
    /// Value without an exception.
    pub configured: i64,
    /// Allowed range.
    pub allowed: String,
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
    /// Name of the program that the step runs, as workers declare it in `[programs.NAME]`.
    pub program: Option<String>,
    /// Number of queued or running attempts.
    pub in_flight: i64,
    /// Effective limits.
    pub limits: Vec<LimitDetails>,
    /// Base timeout without progress, in milliseconds.
    pub deadline_ms: Millis,
    /// Additional timeout per GiB, in milliseconds.
    pub per_gib_ms: Millis,
    /// Initial retry backoff, in milliseconds.
    pub first_ms: Millis,
    /// Maximum retry backoff, in milliseconds.
    pub max_ms: Millis,
    /// Number of ineffective attempts after which the next takes the write lock.
    pub lock_after: i32,
    /// Number of ineffective attempts after which the finding is stuck and needs an operator.
    pub stuck_after: i32,
}

/// A page of the backlog.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BacklogList {
    /// Findings, most urgent first.
    pub findings: Vec<BacklogRow>,
    /// Whether more findings follow this page.
    pub more: bool,
    /// Value of `after` for the next page; null on the last page.
    #[serde(default)]
    pub next: Option<String>,
    /// Explains an empty result that does not mean all goals are met, such as for report-only
    /// goals. Otherwise names the limits that slow down the listed goals' attempts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

mutation_with_required_reason! {
    /// Request to release a goal's circuit breakers, or a single one.
    pub struct ApproveRequest {
        /// Goal name.
        #[serde(default)]
        pub goal: Option<String>,
        /// Full name of the circuit breaker.
        #[serde(default)]
        pub breaker: Option<String>,
        /// Number of findings over the goal's budget that may be repaired. Requires an admin.
        #[serde(default)]
        pub confirm: Option<u64>,
    }
}

/// Filter and pagination parameters of the backlog.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BacklogQuery {
    /// Return only the findings of this goal.
    pub goal: Option<String>,
    /// Return only findings that involve this fileserver. Once its replicas no longer count, that
    /// includes the findings of their repositories.
    pub fileserver: Option<String>,
    /// Return only findings in this state, such as `stuck`.
    pub state: Option<String>,
    /// Maximum number of findings to return.
    pub limit: Option<i64>,
    /// The `next` value of the previous page.
    pub after: Option<String>,
}

/// Pagination parameters of the attempt list.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AttemptQuery {
    /// Return only attempts with an ID above this one.
    pub after: Option<i64>,
    /// Maximum number of attempts to return.
    pub limit: Option<i64>,
}
