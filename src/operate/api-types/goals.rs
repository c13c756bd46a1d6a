//! API types for goals and their definitions.

use crate::GoalSummary;
use crate::operation::operations;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use trued_model::finding::Violation;
use trued_model::goal_check::LintWarning;
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum GoalOperation;

    ListGoals {
        id: "goals_list",
        summary: "List goals and their states",
        method: Get,
        path: "/goals",
        role: Viewer,
        response: GoalList,
    }

    GetGoal(name: String) {
        id: "goals_show",
        summary: "Get a goal with its query",
        method: Get,
        path: "/goals/{name}",
        role: Viewer,
        response: GoalDetails,
    }

    CheckGoal {
        id: "goals_check",
        summary: "Check a goal file",
        method: Post,
        path: "/goals/check",
        role: Planner,
        request: Json<CheckGoalRequest>,
        response: CheckGoalResponse,
    }

    EvaluateGoals {
        id: "goals_evaluate",
        summary: "Evaluate goals immediately",
        method: Post,
        path: "/goals/evaluate",
        role: Operator,
        request: Json<EvaluateGoalsRequest>,
        response: EvaluateGoalsResponse,
    }

    RunGoal(name: String) {
        id: "goals_run",
        summary: "List a goal's current violations",
        method: Get,
        path: "/goals/{name}/run",
        role: Viewer,
        request: Query<GoalRunQuery>,
        response: GoalRun,
    }

    /// Covers one page of the repairs, newest first. The goal need not exist any more.
    UndoGoal(name: String) {
        id: "goals_undo",
        summary: "Reverse what can be reversed of a goal's repairs",
        method: Post,
        path: "/goals/{name}/undo",
        role: Admin,
        request: Json<UndoGoalRequest>,
        response: UndoGoalResponse,
    }
}

/// Request to reverse the repairs of a goal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UndoGoalRequest {
    /// Only repairs from this time on.
    #[serde(default)]
    pub since: Option<Timestamp>,
    /// The `next` value of the previous response.
    #[serde(default)]
    pub before: Option<i64>,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Report what would be reversed without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Result of undoing a goal's repairs, or the prediction of a dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UndoGoalResponse {
    /// One line for each repair that is reversed or cannot be.
    pub message: String,
    /// Whether anything was changed.
    pub changed: bool,
    /// Number of repairs that are reversed.
    pub reversed: u64,
    /// Number of repairs that cannot be reversed.
    pub unreversed: u64,
    /// Number of repairs that stay in effect because they precede `since`.
    pub earlier: u64,
    /// Value of `before` for the next request; null if no repair is left.
    pub next: Option<i64>,
}

/// All goals.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalList {
    /// Goals, sorted by name.
    pub goals: Vec<GoalDetails>,
}

/// A goal's state and definition.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalDetails {
    /// Current state.
    #[serde(flatten)]
    pub row: GoalSummary,
    /// Number of consecutive failed evaluations.
    pub failures: i64,
    /// Start time of the last successful evaluation.
    pub finished_at: Option<Timestamp>,
    /// The goal's summary, with effective parameter values substituted.
    pub summary: Option<String>,
    /// Kind of subject that its rows identify.
    pub subject: Option<String>,
    /// Name of its repair.
    pub repair: Option<String>,
    /// The times at which repairs may start, if they are restricted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<String>,
    /// Evaluation schedule; null if the default applies.
    pub schedule: Option<String>,
    /// The default schedule, if it applies and is known. Only in `show`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_schedule: Option<String>,
    /// Evaluation timeout.
    pub timeout_ms: Option<Millis>,
    /// Whether the goal is built in, overridden or the operator's.
    pub origin: GoalOrigin,
    /// Path of the goal's file in the revision.
    pub path: Option<String>,
    /// The values that neither the file nor `policy.toml` states, by name. Only in `show`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub derived: BTreeMap<String, String>,
    /// Parameters declared in the file, as `name = value`. Only in `show`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub params: Vec<String>,
    /// The SQL query. Only in `show`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sql: Option<String>,
    /// Full contents of the file. Only in `show`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The values that `policy.toml` gives the goal, by key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
}

/// Who wrote a goal's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum GoalOrigin {
    /// The goal ships with trued.
    BuiltIn,
    /// An operator's file replaces the built-in goal of the same name.
    Overridden,
    /// An operator added the goal.
    Operator,
}

impl std::fmt::Display for GoalOrigin {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::BuiltIn => "built in",
            Self::Overridden => "overridden",
            Self::Operator => "operator's",
        })
    }
}

/// Request to evaluate goals immediately.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EvaluateGoalsRequest {
    /// Goal names. An empty list selects all goals.
    pub goals: Vec<String>,
}

/// Acknowledgement of an evaluation request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EvaluateGoalsResponse {
    /// Database time of the request. Evaluations that start later satisfy it.
    pub at: Timestamp,
    /// Names of the goals to be evaluated.
    pub goals: Vec<String>,
    /// Why `trued up` has not applied a saved edit of these goals, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unapplied: Option<String>,
}

/// Request to check a goal file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckGoalRequest {
    /// File path, used in messages and to derive the goal name.
    pub path: String,
    /// File contents.
    pub text: String,
    /// Data files by path, such as `data/NAME.csv`. They replace those in force for this check.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub data: std::collections::BTreeMap<String, String>,
}

/// Result of checking a goal file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CheckGoalResponse {
    /// The error; null if the file is valid.
    pub problem: Option<String>,
    /// Lint warnings.
    #[serde(default)]
    pub warnings: Vec<LintWarning>,
    /// The query planner's cost estimate, if the database provides one.
    #[serde(default)]
    pub cost: Option<f64>,
    /// The engine of the fleet's database: `sqlite` or `postgres`.
    #[serde(default)]
    pub engine: String,
}

/// Query parameters of a goal run.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GoalRunQuery {
    /// Maximum number of rows to return.
    pub limit: Option<usize>,
}

/// A goal's current violations.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalRun {
    /// Goal name.
    pub goal: String,
    /// Value bound to `:now`.
    pub now: Timestamp,
    /// The first rows of the result.
    pub rows: Vec<Violation>,
    /// Display names, keyed by subject.
    #[serde(default)]
    pub names: BTreeMap<String, String>,
    /// Total number of rows.
    pub total: u64,
    /// Whether the result exceeded the goal's row limit.
    pub more: bool,
    /// Lint warnings that suggest the query may return unintended rows.
    #[serde(default)]
    pub warnings: Vec<LintWarning>,
    /// The values that `policy.toml` gives the goal, by key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
}
