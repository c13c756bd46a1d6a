//! API types for goals: their definitions, lint warnings, query plans and diffs.

use serde::{Deserialize, Serialize};
use trued_model::finding::Subject;
use trued_model::goal::Severity;
use trued_model::{DurationMs, Timestamp};
use utoipa::ToSchema;

use super::{GoalSummary, OverrideDetails};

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
    /// Severity for alerting.
    pub severity: Option<Severity>,
    /// Evaluation schedule; null if the default applies.
    pub schedule: Option<String>,
    /// The default schedule, if it applies and is known. Only in `show`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_schedule: Option<String>,
    /// Evaluation timeout.
    pub timeout_ms: Option<DurationMs>,
    /// Path of the goal file.
    pub path: Option<String>,
    /// The population that the goal checks, as declared in its file. Only in `show`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub population: Option<String>,
    /// Parameters declared in the file, as `name = value`. Only in `show`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub params: Vec<String>,
    /// The SQL query. Only in `show`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sql: Option<String>,
    /// Full contents of the file. Only in `show`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// Overrides of the file; later entries take precedence. Only in `show`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<OverrideDetails>,
    /// The running version, if it differs from the file on disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_version: Option<RunningVersion>,
}

/// The running version of a goal when it differs from the file on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RunningVersion {
    /// Digest of the running version's text.
    pub digest: String,
    /// Since when it has run in place of an edit that never finished an evaluation.
    pub since: Option<Timestamp>,
    /// Why the file on disk is not in use.
    pub reason: String,
    /// Whether this response describes the running version. If false, it describes the file on
    /// disk, the only version this process has.
    pub shown: bool,
    /// Whether the file was deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_file: bool,
}

/// A lint warning about a goal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LintWarning {
    /// Rule ID, or `lint` for an unnecessary `-- lint:` directive.
    pub id: String,
    /// Position and description, such as `goals/x.sql:7:12: …`.
    pub message: String,
    /// Rationale for the rule.
    pub rationale: String,
    /// Suggested fix.
    pub fix: String,
}

/// A lint warning that the goal file suppresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SuppressedWarning {
    /// The suppressed warning.
    pub message: String,
    /// The reason given in the file.
    pub reason: String,
}

/// The query plan of a goal.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct QueryPlan {
    /// The engine's plan output, indented by depth.
    pub lines: Vec<String>,
    /// The query planner's cost estimate in its own unit. Absent on SQLite.
    pub cost: Option<f64>,
    /// Large tables that the query would scan in full.
    pub scans: Vec<TableScan>,
    /// Large tables that the population query would scan before each evaluation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub population_scans: Vec<TableScan>,
    /// Large tables that the recheck would scan before each repair.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recheck_scans: Vec<TableScan>,
}

/// A full scan of a large table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct TableScan {
    /// Table name.
    pub table: String,
    /// Current row count, if a counter exists.
    pub rows: Option<i64>,
}

/// A subject whose row differs between the two versions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalDiffRow {
    /// `+` added, `-` removed, `~` changed.
    pub sign: char,
    /// The subject of the row.
    pub subject: Subject,
    /// Priority in the edited version, or in the active version for a removed row.
    pub priority: i32,
    /// Previous priority, if it changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub was_priority: Option<i32>,
    /// Reason in the edited version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}
