//! API types for the report on one repository, replica, fileserver or key.

use crate::operation::operations;
use crate::{DrainDetails, FileserverDetails, GoalPause, RepositoryDetails};
use serde::{Deserialize, Serialize};
use trued_db::report::events::EventRow;
use trued_db::report::replica_gaps::ReplicaGap;
use trued_db::report::rows::{AttemptRow, BacklogRow, ClosedFindingRow, InventoryDriftRow};
use trued_model::Timestamp;
use trued_model::goal::GoalState;
use utoipa::ToSchema;

operations! {
    enum SubjectOperation;

    ExplainSubject {
        id: "why_show",
        summary: "Explain the state of a repository, replica or fileserver",
        method: Get,
        path: "/why",
        role: Viewer,
        request: Query<SubjectQuery>,
        response: SubjectReport,
    }
}

/// Query parameters that select the subject.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SubjectQuery {
    /// A repository, replica, fileserver or key.
    pub subject: String,
}

/// Current state and history of a subject.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SubjectReport {
    /// The subject, by name.
    pub subject: String,
    /// The subject, by ID.
    pub id: String,
    /// Time of the request.
    pub now: Timestamp,
    /// The repository, if the subject is a repository or replica.
    pub repository: Option<RepositoryDetails>,
    /// The fileserver, if the subject is a fileserver.
    pub fileserver: Option<FileserverDetails>,
    /// Progress and blockers, if the subject is a fileserver that is being evacuated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evacuation: Option<DrainDetails>,
    /// Each goal's result for the subject.
    pub goals: Vec<SubjectGoalResult>,
    /// Discrepancies reported by inventories.
    pub flags: Vec<InventoryDriftRow>,
    /// Active attempts, then finished ones, newest first.
    pub attempts: Vec<AttemptRow>,
    /// Closed findings, newest first.
    pub closed: Vec<ClosedFindingRow>,
    /// The periods in which the repository lacked a replica, newest first.
    #[serde(default)]
    pub gaps: Vec<ReplicaGap>,
    /// The latest events of the repository or fileserver, newest first.
    #[serde(default)]
    pub events: Vec<EventRow>,
}

/// One goal's result for a subject.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SubjectGoalResult {
    /// Goal name.
    pub goal: String,
    /// Overall state of the goal.
    pub state: GoalState,
    /// When the goal was last evaluated.
    pub evaluated_at: Option<Timestamp>,
    /// Open findings for the subject. If empty, the goal is met for it unless `unknown_reason` or
    /// `not_evaluated` is set.
    pub findings: Vec<BacklogRow>,
    /// Why the goal may be unmet for the subject although no finding is listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown_reason: Option<String>,
    /// Whether the goal has not been evaluated since the repository was created. This is not an
    /// error.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub not_evaluated: bool,
    /// Approximate time of the next evaluation; absent if the goal was already evaluated or its
    /// schedule is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due_at: Option<Timestamp>,
    /// The pause that blocks the goal's repairs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<GoalPause>,
}
