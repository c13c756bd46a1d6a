//! API types for debug rules.

use serde::{Deserialize, Serialize};
use trued_model::debug_rule::{DebugRule, DebugRuleDefinition};
use trued_model::{DurationMs, Timestamp};
use utoipa::ToSchema;

/// The current debug rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DebugRuleList {
    /// Current database time.
    pub now: Timestamp,
    /// All rules that have not expired, oldest first.
    pub rules: Vec<DebugRule>,
}

/// Request to add a debug rule for at most an hour.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddDebugRuleRequest {
    /// The conditions and action.
    pub definition: DebugRuleDefinition,
    /// Time until the rule expires.
    pub for_ms: DurationMs,
    /// Reason for the audit log.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to remove a debug rule before it expires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveDebugRuleRequest {
    /// The rule's ID.
    pub id: i64,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}
