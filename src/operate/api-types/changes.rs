//! The request and the response that many mutations share.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Result of a change or a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangeResponse {
    /// Human-readable description of the result.
    pub message: String,
    /// Whether anything was changed.
    pub changed: bool,
}

/// Request body of a change that takes no other parameters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeRequest {
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}
