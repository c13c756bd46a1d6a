//! API types for managing Git tokens.

use crate::operation::operations;
use crate::{ChangeResponse, PageQuery, RevokeTokenRequest};
use serde::{Deserialize, Serialize};
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum GitTokenOperation;

    ListGitTokens {
        id: "git_tokens_list",
        summary: "List Git tokens, without their secrets",
        method: Get,
        path: "/git-tokens",
        role: Admin,
        request: Query<PageQuery>,
        response: GitTokenList,
    }

    CreateGitToken {
        id: "git_tokens_create",
        summary: "Create a Git token; the secret is returned only once",
        method: Post,
        path: "/git-tokens",
        role: Admin,
        request: Json<CreateGitTokenRequest>,
        response: CreateGitTokenResponse,
    }

    RevokeGitToken(name: String) {
        id: "git_tokens_revoke",
        summary: "Revoke a Git token",
        method: Post,
        path: "/git-tokens/{name}/revoke",
        role: Admin,
        request: Json<RevokeTokenRequest>,
        response: ChangeResponse,
    }
}

/// Request to create a Git token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateGitTokenRequest {
    /// Token name. It is taken until the token has expired or was revoked, and is deleted.
    pub name: String,
    /// User recorded for pushes; null means the token name.
    #[serde(default)]
    pub user: Option<String>,
    /// Patterns of the repositories that the token may read.
    #[serde(default)]
    pub read: Vec<String>,
    /// Patterns of the repositories that the token may read and push to.
    #[serde(default)]
    pub write: Vec<String>,
    /// Patterns of the repositories that the token may also create and delete.
    #[serde(default)]
    pub admin: Vec<String>,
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

/// A newly created Git token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreateGitTokenResponse {
    /// Token name.
    pub name: String,
    /// User recorded for pushes.
    pub user: String,
    /// The secret. It is returned only once and never stored. Null in a dry run.
    pub token: Option<String>,
    /// When the token expires; null if never.
    pub expires_at: Option<Timestamp>,
}

/// A page of Git tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GitTokenList {
    /// Time of the request.
    pub now: Timestamp,
    /// Tokens, sorted by name.
    pub tokens: Vec<GitTokenDetails>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
}

/// A Git token's metadata, without the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GitTokenDetails {
    /// Token name.
    pub name: String,
    /// User recorded for pushes.
    pub user: String,
    /// Patterns of the repositories that the token may read.
    pub read: Vec<String>,
    /// Patterns of the repositories that the token may read and push to.
    pub write: Vec<String>,
    /// Patterns of the repositories that the token may also create and delete.
    pub admin: Vec<String>,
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
