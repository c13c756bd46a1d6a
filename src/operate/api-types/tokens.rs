//! API types for managing tokens.

use crate::ChangeResponse;
use crate::operation::{mutation, operations};
use serde::{Deserialize, Serialize};
use trued_model::token::{TokenKind, TokenScope};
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
        request: Query<TokenQuery>,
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
        summary: "Revoke a token",
        method: Post,
        path: "/tokens/{name}/revoke",
        role: Admin,
        request: Json<RevokeTokenRequest>,
        response: ChangeResponse,
    }
}

/// Selects a page of tokens.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenQuery {
    /// Return only tokens of this kind.
    pub kind: Option<TokenKind>,
    /// The `next` value of the previous page. Empty for the first page.
    #[serde(default)]
    pub after: String,
    /// Maximum number of entries to return.
    pub limit: Option<i64>,
}

mutation! {
    /// Request to create a token. Fields that are for another kind are rejected.
    #[derive(Default)]
    pub struct CreateTokenRequest {
        /// Name for the audit log. It must differ from those of all listed tokens of its kind.
        pub name: String,
        /// Where the token is accepted; null means `api`.
        pub kind: Option<TokenKind>,
        /// API: `viewer`, `planner`, `operator` or `admin`. Join: `controller`, `worker`, `router`
        /// or `agent`.
        pub role: Option<String>,
        /// Git: user recorded for pushes; null means the token name.
        pub user: Option<String>,
        /// Git: patterns of the repositories that the token may read.
        #[serde(default)]
        pub read: Vec<String>,
        /// Git: patterns of the repositories that the token may read and push to.
        #[serde(default)]
        pub write: Vec<String>,
        /// Git: patterns of the repositories that it may also create, rename, delete and purge.
        #[serde(default)]
        pub admin: Vec<String>,
        /// Join: existing fileserver whose key the token replaces, instead of admitting a new
        /// component. It also accepts one empty disk. Implies the role `agent` and one use.
        pub fileserver: Option<String>,
        /// Join: number of components that may join; null means one.
        pub max_uses: Option<u16>,
        /// Lifetime; null means valid until revoked, or one hour for a join token.
        #[serde(default)]
        pub ttl_ms: Option<Millis>,
    }
}

/// A newly created token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreateTokenResponse {
    /// Token name.
    pub name: String,
    /// Its kind, and what it permits.
    pub scope: TokenScope,
    /// The secret. It is returned only once and never stored. Null in a dry run.
    pub token: Option<String>,
    /// When the token expires; null if never.
    pub expires_at: Option<Timestamp>,
    /// Replicas on a join token's fileserver that no other replica could rebuild. The token accepts
    /// an empty disk only if there are none when it is used. Null without a fileserver.
    pub last_replicas: Option<i64>,
}

/// Request to revoke a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeTokenRequest {
    /// Kind of the token. Required if tokens of several kinds have the name.
    pub kind: Option<TokenKind>,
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
    /// Tokens, sorted by kind and name.
    pub tokens: Vec<TokenDetails>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
}

/// A token's metadata, without the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenDetails {
    /// Token name.
    pub name: String,
    /// Its kind, and what it permits.
    pub scope: TokenScope,
    /// Number of components that have joined with it.
    pub uses: i64,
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
