//! HTTP handlers for the join tokens of [`trued_admin::join`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::pagination::PageQuery;
use trued_admin::{Admin, join};
use trued_api_types::{
    ChangeResponse, CreateJoinTokenRequest, CreateJoinTokenResponse, JoinTokenList,
    RevokeTokenRequest,
};

/// `GET /api/v1/join-tokens?after=&limit=`
pub async fn list(
    State(admin): State<Admin>,
    Query(query): Query<PageQuery>,
) -> ApiResult<JoinTokenList> {
    Ok(Json(join::list_tokens(&admin, query).await?))
}

/// `POST /api/v1/join-tokens`
pub async fn create(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<CreateJoinTokenRequest>,
) -> ApiResult<CreateJoinTokenResponse> {
    Ok(Json(join::create_token(&admin.db, &operator, &request).await?))
}

/// `POST /api/v1/join-tokens/{name}/revoke`
pub async fn revoke(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<RevokeTokenRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(join::revoke_token(&admin, operator, name, request).await?))
}
