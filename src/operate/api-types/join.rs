//! API types for join tokens and for joining a fleet.

use crate::operation::operations;
use crate::{ChangeResponse, PageQuery, RevokeTokenRequest};
use serde::{Deserialize, Serialize};
use trued_model::grant::Role;
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum JoinTokenOperation;

    ListJoinTokens {
        id: "join_tokens_list",
        summary: "List join tokens, without their secrets",
        method: Get,
        path: "/join-tokens",
        role: Admin,
        request: Query<PageQuery>,
        response: JoinTokenList,
    }

    CreateJoinToken {
        id: "join_tokens_create",
        summary: "Create a join token; the secret is returned only once",
        method: Post,
        path: "/join-tokens",
        role: Admin,
        request: Json<CreateJoinTokenRequest>,
        response: CreateJoinTokenResponse,
    }

    RevokeJoinToken(name: String) {
        id: "join_tokens_revoke",
        summary: "Revoke a join token",
        method: Post,
        path: "/join-tokens/{name}/revoke",
        role: Admin,
        request: Json<RevokeTokenRequest>,
        response: ChangeResponse,
    }
}

/// Request to create a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateJoinTokenRequest {
    /// Token name. It identifies the token in the audit log.
    pub name: String,
    /// Role of the components that it admits.
    pub role: Role,
    /// Existing fileserver whose key the token replaces, instead of admitting a new component.
    /// It also accepts one empty disk. Requires the role `agent` and one use.
    #[serde(default)]
    pub fileserver: Option<String>,
    /// Number of components that may join with it.
    pub max_uses: u16,
    /// Lifetime, at most a year.
    pub ttl_ms: Millis,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// A newly created join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreateJoinTokenResponse {
    /// Token name.
    pub name: String,
    /// Number of components that may join with it.
    pub max_uses: u16,
    /// The token. It is returned only once and never stored. Null in a dry run.
    pub token: Option<String>,
    /// When the token expires. Null in a dry run.
    pub expires_at: Option<Timestamp>,
    /// Replicas on the token's fileserver that no other replica could rebuild. The token accepts
    /// an empty disk only if there are none when it is used.
    #[serde(default)]
    pub last_replicas: i64,
}

/// A page of join tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenList {
    /// Time of the request.
    pub now: Timestamp,
    /// Join tokens, sorted by name.
    pub join_tokens: Vec<JoinTokenDetails>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
}

/// A join token's metadata, without the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenDetails {
    /// Token name.
    pub name: String,
    /// Role of the components that it admits.
    pub role: String,
    /// Fileserver whose key it replaces; null if it admits new components.
    pub fileserver: Option<String>,
    /// Number of components that have joined with it.
    pub uses: i64,
    /// Number of components that may join with it.
    pub max_uses: i64,
    /// When the token was created.
    pub created_at: Timestamp,
    /// User who created it.
    pub created_by: String,
    /// When the token expires.
    pub expires_at: Timestamp,
    /// When it was revoked; null if it was not.
    pub revoked_at: Option<Timestamp>,
}

/// Request to join a fleet. The component's public key is that of the TLS client certificate.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// The join token.
    pub token: String,
    /// Name of the new component, or of the fileserver that the token was created for.
    pub name: String,
    /// Its role, which must be the token's.
    pub role: Role,
    /// Required for an agent, and forbidden for other roles.
    pub fileserver: Option<JoiningFileserver>,
    /// ID of the fleet that owns the agent's storage root, if the root was used before.
    pub fleet: Option<String>,
}

/// The location of a joining agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoiningFileserver {
    /// Rack that the fileserver is in.
    pub rack: String,
    /// Zone that the rack is in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// URL at which other components reach the agent.
    pub url: String,
}
