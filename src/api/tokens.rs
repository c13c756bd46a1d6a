//! Admin endpoints that create, list and revoke API tokens.

use super::auth::secret;
use super::fileservers::{with_audit, record_audit};
use super::components::check_name;
use super::error::{ApiResult, ApiError, reason};
use super::types::{ChangeResponse, CreateTokenRequest, RevokeTokenRequest, TokenList, CreateTokenResponse, TokenDetails};
use super::state::ApiState;
use trued_db::tokens::{self, NewToken, TokenRow};
use trued_model::Millis;
use crate::auth::Authenticated;
use trued_model::operator::Operator;
use axum::Json;
use axum::extract::{Path, Query, State};
use serde::Deserialize;
use utoipa::ToSchema;

/// Default page size.
const DEFAULT_PAGE_SIZE: i64 = 100;
const MAX_PAGE_SIZE: i64 = 1_000;

/// Maximum lifetime of an expiring token: ten years.
const MAX_TOKEN_LIFETIME: Millis = 3_653 * 86_400_000;

/// Pagination parameters of the token list.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenQuery {
    #[serde(default)]
    after: String,
    limit: Option<i64>,
}

/// `GET /api/v1/tokens?after=&limit=`
///
/// # Errors
/// Fails on a database error.
pub async fn list(State(api): State<ApiState>, Query(query): Query<TokenQuery>) -> ApiResult<TokenList> {
    let limit = query.limit.unwrap_or(DEFAULT_PAGE_SIZE).clamp(1, MAX_PAGE_SIZE);
    let mut rows = tokens::page(&api.db, &query.after, limit + 1).await?;
    let more = i64::try_from(rows.len()).is_ok_and(|count| count > limit);
    rows.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
    let next = rows.last().filter(|_| more).map(|row| row.name.clone());
    Ok(Json(TokenList { now: api.db.now().await?, tokens: rows.into_iter().map(token_details).collect(), next }))
}

fn token_details(row: TokenRow) -> TokenDetails {
    TokenDetails {
        name: row.name,
        role: row.role,
        created_at: row.created_at,
        created_by: row.created_by,
        expires_at: row.expires_at,
        used_at: row.used_at,
        revoked_at: row.revoked_at,
    }
}

/// Validates the request, generates a token and stores its hash.
///
/// # Errors
/// Fails if the name or lifetime is invalid, if the name was used before, or on a database error.
pub async fn issue_token(
    db: &trued_db::Database,
    operator: &Operator,
    request: &CreateTokenRequest,
) -> Result<CreateTokenResponse, ApiError> {
    check_name("a token", &request.name)?;
    if request.name == Operator::LOCAL {
        return Err(ApiError::bad_request("the name local is reserved for loopback requests"));
    }
    if request.ttl_ms.is_some_and(|lifetime| !(1_000..=MAX_TOKEN_LIFETIME).contains(&lifetime)) {
        return Err(ApiError::bad_request(
            "the token lifetime must be between one second and ten years, or unlimited",
        ));
    }
    let response = |token, expires_at| CreateTokenResponse { name: request.name.clone(), role: request.role, token, expires_at };
    if request.dry_run {
        return Ok(response(None, None));
    }
    let token = secret::generate()?;
    let hash = secret::hash(&token).ok_or_else(|| ApiError::failed("generated token is malformed"))?;
    let new = NewToken { name: &request.name, role: request.role, hash: &hash, created_by: &operator.name, ttl: request.ttl_ms };
    let expires_at = tokens::create(db, &new).await?;
    Ok(response(Some(token), expires_at))
}

/// `POST /api/v1/tokens`
///
/// # Errors
/// Same as [`issue_token`].
pub async fn create(
    State(api): State<ApiState>,
    operator: Authenticated,
    Json(request): Json<CreateTokenRequest>,
) -> ApiResult<CreateTokenResponse> {
    let response = issue_token(&api.db, &operator, &request).await?;
    if response.token.is_some() {
        let detail = serde_json::json!({ "role": request.role, "expires_at": response.expires_at });
        record_audit(&api, &operator, "token.create", &request.name, request.reason.as_deref(), detail).await?;
    }
    Ok(Json(response))
}

/// `POST /api/v1/tokens/{name}/revoke`: idempotent.
///
/// # Errors
/// Fails if the token does not exist, if the reason is missing, or on a database error.
pub async fn revoke(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<RevokeTokenRequest>,
) -> ApiResult<ChangeResponse> {
    let reason = reason(&request.reason)?;
    let found = tokens::by_name(&api.db, &name).await?;
    let found = found.ok_or_else(|| {
        ApiError::not_found(format!("token {name:?} not found")).hint("list tokens with `trued token list`")
    })?;
    if found.revoked_at.is_some() || request.dry_run {
        let message = match found.revoked_at {
            Some(_) => format!("token {name} is already revoked"),
            None => format!("token {name} would be revoked"),
        };
        return Ok(Json(ChangeResponse { message, changed: false }));
    }
    let detail = serde_json::json!({ "role": found.role });
    let db = with_audit(&api, &operator, "token.revoke", &name, Some(reason), detail);
    let changed = tokens::revoke(&db, &name).await?;
    Ok(Json(ChangeResponse { message: format!("token {name} is revoked"), changed }))
}
