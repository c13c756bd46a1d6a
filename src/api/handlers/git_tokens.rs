//! HTTP handlers for [`trued_admin::git_tokens`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::git_tokens;
use trued_admin::pagination::PageQuery;
use trued_api_types::{
    ChangeResponse, CreateGitTokenRequest, CreateGitTokenResponse, GitTokenList, RevokeTokenRequest,
};

/// `GET /api/v1/git-tokens?after=&limit=`
pub async fn list(
    State(admin): State<Admin>,
    Query(query): Query<PageQuery>,
) -> ApiResult<GitTokenList> {
    Ok(Json(git_tokens::list(&admin, query).await?))
}

/// `POST /api/v1/git-tokens`
pub async fn create(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<CreateGitTokenRequest>,
) -> ApiResult<CreateGitTokenResponse> {
    Ok(Json(git_tokens::create(&admin, operator, request).await?))
}

/// `POST /api/v1/git-tokens/{name}/revoke`
pub async fn revoke(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<RevokeTokenRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(git_tokens::revoke(&admin, operator, name, request).await?))
}
