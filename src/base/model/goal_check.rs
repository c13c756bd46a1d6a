//! Results of checking a goal: lint warnings and its query plan.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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
