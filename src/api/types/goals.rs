//! API types for goals and their definitions.

use super::{GoalSummary, OverrideDetails};
use trued_model::Millis;
use trued_model::goal::Severity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// All goals.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalList {
    /// Goals, sorted by name.
    pub goals: Vec<GoalDetails>,
    /// One message for each file that looks like a goal but is ignored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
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
    pub finished_at: Option<Millis>,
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
    pub timeout_ms: Option<Millis>,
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
    pub since: Option<Millis>,
    /// Why the file on disk is not in use.
    pub reason: String,
    /// Whether this response describes the running version. If false, it describes the file on
    /// disk, the only version this process has.
    pub shown: bool,
    /// Whether the file was deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_file: bool,
}
