//! HTTP handlers for [`trued_admin::tokens`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::pagination::PageQuery;
use trued_admin::tokens;
use trued_api_types::{
    ChangeResponse, CreateTokenRequest, CreateTokenResponse, RevokeTokenRequest, TokenList,
};

/// `GET /api/v1/tokens?after=&limit=`
pub async fn list(
    State(admin): State<Admin>,
    Query(query): Query<PageQuery>,
) -> ApiResult<TokenList> {
    Ok(Json(tokens::list(&admin, query).await?))
}

/// `POST /api/v1/tokens`
pub async fn create(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<CreateTokenRequest>,
) -> ApiResult<CreateTokenResponse> {
    Ok(Json(tokens::create(&admin.db, &operator, &request).await?))
}

/// `POST /api/v1/tokens/{name}/revoke`
pub async fn revoke(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<RevokeTokenRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(tokens::revoke(&admin, operator, name, request).await?))
}
