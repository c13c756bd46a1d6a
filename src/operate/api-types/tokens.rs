//! API types for managing tokens.

use crate::operation::operations;
use crate::{ChangeResponse, PageQuery};
use serde::{Deserialize, Serialize};
use trued_model::operator::OperatorRole;
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum TokenOperation;

    ListTokens {
        id: "tokens_list",
        summary: "List tokens, without their secrets",
        method: Get,
        path: "/tokens",
        role: Admin,
        request: Query<PageQuery>,
        response: TokenList,
    }

    CreateToken {
        id: "tokens_create",
        summary: "Create a token; the secret is returned only once",
        method: Post,
        path: "/tokens",
        role: Admin,
        request: Json<CreateTokenRequest>,
        response: CreateTokenResponse,
    }

    RevokeToken(name: String) {
        id: "tokens_revoke",
        summary: "Revoke a token immediately",
        method: Post,
        path: "/tokens/{name}/revoke",
        role: Admin,
        request: Json<RevokeTokenRequest>,
        response: ChangeResponse,
    }
}

/// Request to create a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateTokenRequest {
    /// Token name. It identifies the user in the audit log, and must differ from all listed ones.
    pub name: String,
    /// Role that the token grants.
    pub role: OperatorRole,
    /// Lifetime; null means valid until revoked.
    #[serde(default)]
    pub ttl_ms: Option<Millis>,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// A newly created token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreateTokenResponse {
    /// Token name.
    pub name: String,
    /// Role that the token grants.
    pub role: OperatorRole,
    /// The secret. It is returned only once and never stored. Null in a dry run.
    pub token: Option<String>,
    /// When the token expires; null if never.
    pub expires_at: Option<Timestamp>,
}

/// Request to revoke a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeTokenRequest {
    /// Reason for the audit log.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// A page of tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenList {
    /// Time of the request.
    pub now: Timestamp,
    /// Tokens, sorted by name.
    pub tokens: Vec<TokenDetails>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
}

/// A token's metadata, without the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenDetails {
    /// Token name.
    pub name: String,
    /// Role that the token grants.
    pub role: String,
    /// When the token was created.
    pub created_at: Timestamp,
    /// User who created it.
    pub created_by: String,
    /// When the token expires; null if never.
    pub expires_at: Option<Timestamp>,
    /// When it was last used, accurate to ten minutes; null if never.
    pub used_at: Option<Timestamp>,
    /// When it was revoked; null if it was not.
    pub revoked_at: Option<Timestamp>,
}
