//! API types for goal dry runs, pauses and overrides.

use crate::operation::operations;
use crate::{ChangeResponse, CheckGoalResponse, GoalSummary, HistoryQuery, RunningVersion};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use trued_model::goal_check::{GoalDiffRow, LintWarning, QueryPlan, SuppressedWarning};
use trued_model::report::EvaluationRow;
use trued_model::{ByteSize, Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum OverrideOperation;

    /// Requires an operator, because it runs arbitrary SQL. A check only prepares the query.
    DiffGoal {
        id: "dry_run_diff",
        summary: "Compare an edited goal with the running version; changes nothing",
        method: Post,
        path: "/goals/diff",
        role: Operator,
        request: Json<DiffGoalRequest>,
        response: GoalDiff,
    }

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

/// Request to compare an edited goal with the running version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiffGoalRequest {
    /// File path, used in messages and to derive the goal name.
    pub path: String,
    /// Contents of the edited file.
    pub text: String,
    /// Maximum number of rows returned for each kind of difference.
    #[serde(default)]
    pub limit: Option<usize>,
}

/// Differences between an edited goal and the running version on current data.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalDiff {
    /// Goal name.
    pub goal: String,
    /// Result of checking the edit. If it has an error, nothing is compared.
    #[serde(flatten)]
    pub checked: CheckGoalResponse,
    /// Value bound to `:now` for both versions.
    pub now: Timestamp,
    /// Row count of the running version; null if there is none or it failed.
    pub before: Option<u64>,
    /// Why the running version failed. All rows of the edit then count as added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfinished: Option<String>,
    /// Whether the edit is identical to the running version.
    #[serde(default)]
    pub same_text: bool,
    /// Row count of the edit.
    pub after: u64,
    /// Number of subjects that only the edit returns.
    pub added: u64,
    /// Number of subjects that only the running version returns.
    pub removed: u64,
    /// Number of subjects that both return with different values.
    pub changed: u64,
    /// Whether there were too many rows to compare them all.
    pub more: bool,
    /// The first differing rows, sorted by subject.
    pub rows: Vec<GoalDiffRow>,
    /// Display names, keyed by subject.
    #[serde(default)]
    pub names: BTreeMap<String, String>,
    /// The edit's repair; null if its findings are report-only.
    pub repair: Option<String>,
    /// Number of attempts that the added subjects would start, one per repository.
    pub attempts: u64,
    /// Bytes that those attempts would transfer.
    pub bytes: ByteSize,
    /// Reasons they would not start immediately: a pause, a circuit breaker or `for`.
    pub held: Vec<String>,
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
    /// The running version, if it differs from the file on disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_version: Option<RunningVersion>,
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
    /// Key-value pairs to set. Keys are `mode`, `schedule`, `breaker` and `param.<name>`.
    #[serde(default)]
    pub set: Vec<(String, String)>,
    /// Keys to unset.
    #[serde(default)]
    pub unset: Vec<String>,
    /// Reason for the audit log.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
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

/// Whether a goal has an invalid file or a pause that blocks its repairs.
pub fn needs_attention(goal: &GoalSummary) -> bool {
    goal.file_error.is_some() || goal.is_paused()
}
