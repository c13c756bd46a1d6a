//! API types for health codes and mutes.

use serde::{Deserialize, Serialize};
use trued_model::Timestamp;
use utoipa::ToSchema;

trued_model::keyword_enum!(
    /// Severity of the fleet's worst problem.
    HealthLevel, "health level" {
        /// Nothing needs attention.
        Ok = "HEALTH_OK",
        /// There are warnings but no errors.
        Warning = "HEALTH_WARN",
        /// Data is at risk or unavailable.
        Error = "HEALTH_ERR",
    }
);

/// Overall health of the fleet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HealthReport {
    /// `HEALTH_OK`, `HEALTH_WARN` or `HEALTH_ERR`.
    pub level: HealthLevel,
    /// Raised codes, such as `GOAL_STALE`. Codes are stable.
    pub codes: Vec<String>,
    /// The raised codes with messages and hints.
    #[serde(default)]
    pub details: Vec<HealthCode>,
    /// Muted codes and unmet-goal warnings. These are omitted from `codes` and `details`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub muted: Vec<MutedCode>,
}

/// A raised health code.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HealthCode {
    /// The code. `docs/runbook/` has a page of the same name.
    pub code: String,
    /// Whether the code makes the level `HEALTH_ERR`.
    #[serde(default)]
    pub is_error: bool,
    /// Description of the problem.
    pub message: String,
    /// Who is affected, if the message does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub impact: Option<String>,
    /// What trued is doing about it, if it repairs this kind of problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    /// Suggested next step.
    pub hint: String,
}

/// A muted health code or unmet-goal warning.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MutedCode {
    /// The code, or `GOAL_UNMET:<goal>` for a goal's warning.
    pub code: String,
    /// Description of the problem; null if the code would not currently be raised.
    pub message: Option<String>,
    /// User who muted it.
    pub by: String,
    /// Reason for the mute.
    pub reason: String,
    /// When the mute expires.
    pub until: Timestamp,
    /// When the mute started.
    pub since: Timestamp,
}
