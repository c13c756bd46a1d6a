//! API types for debug rules.

use crate::ChangeResponse;
use crate::operation::operations;
use serde::{Deserialize, Serialize};
use trued_model::debug_rule::{DebugRule, DebugRuleDefinition};
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum DebugRuleOperation;

    ListDebugRules {
        id: "debug_rules_list",
        summary: "List debug rules",
        method: Get,
        path: "/debug-rules",
        role: Viewer,
        response: DebugRuleList,
    }

    AddDebugRule {
        id: "debug_rules_add",
        summary: "Log, delay or fail some reads",
        method: Post,
        path: "/debug-rules/add",
        role: Admin,
        request: Json<AddDebugRuleRequest>,
        response: ChangeResponse,
    }

    RemoveDebugRule {
        id: "debug_rules_remove",
        summary: "Remove a debug rule",
        method: Post,
        path: "/debug-rules/remove",
        role: Admin,
        request: Json<RemoveDebugRuleRequest>,
        response: ChangeResponse,
    }
}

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
    pub for_ms: Millis,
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
