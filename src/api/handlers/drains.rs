//! HTTP handlers for [`trued_admin::drains`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::drains::{self, DrainQuery};
use trued_api_types::{ChangeRequest, ChangeResponse, DrainList, EvacuateRequest};

/// `POST /api/v1/drains`
pub async fn begin(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<EvacuateRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(drains::begin(&admin, operator, request).await?))
}

/// `GET /api/v1/drains`
pub async fn list(
    State(admin): State<Admin>,
    Query(query): Query<DrainQuery>,
) -> ApiResult<DrainList> {
    Ok(Json(drains::list(&admin, query).await?))
}

/// `POST /api/v1/fileservers/{name}/lost`
pub async fn lost(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<ChangeRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(drains::lost(&admin, operator, name, request).await?))
}

/// `POST /api/v1/fileservers/{name}/accept-empty`
pub async fn accept_empty(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<ChangeRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(drains::accept_empty(&admin, operator, name, request).await?))
}
