//! API types for query plans, evaluation history, pauses and overrides.

use crate::operation::operations;
use crate::{ChangeResponse, GoalSummary, HistoryQuery};
use serde::{Deserialize, Serialize};
use trued_model::goal_check::{LintWarning, QueryPlan, SuppressedWarning};
use trued_model::report::EvaluationRow;
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum OverrideOperation;

    ExplainGoal(name: String) {
        id: "dry_run_explain",
        summary: "Get the query plan of a goal",
        method: Get,
        path: "/goals/{name}/explain",
        role: Viewer,
        response: GoalPlan,
    }

    ListEvaluations(name: String) {
        id: "dry_run_history",
        summary: "List a goal's evaluations, newest first",
        method: Get,
        path: "/goals/{name}/history",
        role: Viewer,
        request: Query<HistoryQuery>,
        response: GoalHistory,
    }

    PauseGoal(name: String) {
        id: "overrides_pause",
        summary: "Pause a goal's repairs temporarily",
        method: Post,
        path: "/goals/{name}/pause",
        role: Operator,
        request: Json<PauseGoalRequest>,
        response: ChangeResponse,
    }

    ResumeGoal(name: String) {
        id: "overrides_resume",
        summary: "Resume a paused goal",
        method: Post,
        path: "/goals/{name}/resume",
        role: Operator,
        request: Json<ResumeGoalRequest>,
        response: ChangeResponse,
    }

    SetOverrides(name: String) {
        id: "overrides_set",
        summary: "Set or unset overrides of a goal file",
        method: Put,
        path: "/goals/{name}/settings",
        role: Operator,
        request: Json<SetOverridesRequest>,
        response: ChangeResponse,
    }

    UndoRevision {
        id: "revisions_undo",
        summary: "Reverse what can be reversed of a revision's destructive repairs",
        method: Post,
        path: "/undo",
        role: Admin,
        request: Json<UndoRevisionRequest>,
        response: UndoRevisionResponse,
    }
}

/// An active pause of a goal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GoalPause {
    /// User who paused the goal.
    pub by: String,
    /// Reason for the pause.
    pub reason: String,
    /// When the pause expires; null if it lasts until resumed.
    pub until: Option<Timestamp>,
    /// When the pause started.
    pub since: Timestamp,
    /// Whether the pause has no effect because the goal has no repair.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_effect: bool,
}

impl GoalSummary {
    /// Whether a pause is blocking the goal's repairs.
    pub fn is_paused(&self) -> bool {
        self.paused.as_ref().is_some_and(|pause| !pause.no_effect)
    }
}

/// The database's plan for a goal's query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalPlan {
    /// Goal name.
    pub goal: String,
    /// Database engine: `sqlite` or `postgres`.
    pub engine: String,
    /// The query plan.
    #[serde(flatten)]
    pub plan: QueryPlan,
    /// Lint warnings, as reported by `goal check`.
    #[serde(default)]
    pub warnings: Vec<LintWarning>,
    /// Lint warnings that the file suppresses, with its reasons.
    #[serde(default)]
    pub ignored: Vec<SuppressedWarning>,
}

/// A page of a goal's evaluations.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalHistory {
    /// Goal name.
    pub goal: String,
    /// Time of the request.
    pub now: Timestamp,
    /// Evaluations, newest first.
    pub evaluations: Vec<EvaluationRow>,
    /// Value of `before` for the next page; null on the last page.
    #[serde(default)]
    pub next: Option<i64>,
    /// Why the list is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// Request to pause a goal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PauseGoalRequest {
    /// When the pause expires.
    #[serde(default)]
    pub until: Option<Timestamp>,
    /// Duration of the pause, as an alternative to `until`.
    #[serde(default)]
    pub for_ms: Option<Millis>,
    /// Reason for the audit log.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to resume a paused goal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResumeGoalRequest {
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to set or unset overrides of a goal file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetOverridesRequest {
    /// Key-value pairs to set. Keys are `mode`, `schedule`, `window`, `breaker` and `param.<name>`.
    #[serde(default)]
    pub set: Vec<(String, String)>,
    /// Keys to unset.
    #[serde(default)]
    pub unset: Vec<String>,
    /// Number of subjects that a destructive goal affects after the change. Requires an admin.
    #[serde(default)]
    pub confirm: Option<u64>,
    /// Reason for the audit log.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to reverse the destructive repairs that started while a revision was in force.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UndoRevisionRequest {
    /// Revision number.
    pub revision: i64,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Report what would be reversed without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Result of undoing a revision's repairs, or the prediction of a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UndoRevisionResponse {
    /// Human-readable description of the result.
    pub message: String,
    /// Whether anything was changed.
    pub changed: bool,
    /// Number of repairs that stay in effect: irreversible, refused or left for another request.
    pub unreversed: u64,
}

/// A goal setting with its origin, as listed by `show`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OverrideDetails {
    /// Setting key.
    pub name: String,
    /// Setting value.
    pub value: String,
    /// Where the value was set.
    pub origin: String,
    /// Why the setting has no effect, if so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
