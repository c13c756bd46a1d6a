//! API types for routing rules and overrides.

use crate::operation::operations;
use serde::{Deserialize, Serialize};
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum RoutingOperation;

    ExplainRoute {
        id: "routing_explain",
        summary: "Explain the routing of a repository",
        method: Get,
        path: "/routing/explain",
        role: Viewer,
        request: Query<ExplainRouteQuery>,
        response: RouteExplanation,
    }

    IssueRouteOverride {
        id: "routing_issue_override",
        summary: "Issue a routing override",
        method: Post,
        path: "/routing/overrides",
        role: Operator,
        request: Json<RouteOverrideRequest>,
        response: RouteOverrideResponse,
    }
}

/// How the routing rules apply to one user's reads of one repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RouteExplanation {
    /// The repository's name.
    pub repository: String,
    /// The user.
    pub user: String,
    /// The fileservers with an in-sync replica.
    pub replicas: Vec<String>,
    /// Each rule that applies and what it selects, indented by depth.
    pub steps: Vec<String>,
    /// Groups of fileservers in the order of preference, for the heaviest weighted branches.
    pub order: Vec<Vec<String>>,
}

/// Request for a token that sends reads of one repository to one fileserver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RouteOverrideRequest {
    /// The repository's name or ID.
    pub repository: String,
    /// The fileserver's name or ID. It must have an in-sync replica.
    pub fileserver: String,
    /// Lifetime of the token, at most one day.
    pub for_ms: Millis,
    /// Reason for the audit log.
    pub reason: String,
    /// Validate the request without issuing a token.
    #[serde(default)]
    pub dry_run: bool,
}

/// A signed routing override.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RouteOverrideResponse {
    /// The value for the `trued-route` header or the `TRUED_ROUTE` variable. Null in a dry run.
    pub token: Option<String>,
    /// When the token expires.
    pub expires_at: Timestamp,
    /// What the token does.
    pub message: String,
}

/// Selects the reads to explain.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ExplainRouteQuery {
    /// The repository's name or ID.
    pub repository: String,
    /// The user. Defaults to `anonymous`.
    pub user: Option<String>,
}
