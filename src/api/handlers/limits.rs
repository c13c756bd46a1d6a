//! HTTP handlers for [`trued_admin::limits`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, State};
use trued_admin::{Admin, limits};
use trued_api_types::{ChangeResponse, LimitList, SetLimitRequest};

/// `GET /api/v1/limits`
pub async fn list(State(admin): State<Admin>) -> ApiResult<LimitList> {
    Ok(Json(limits::list(&admin).await?))
}

/// `PUT /api/v1/limits/{name}`
pub async fn set(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<SetLimitRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(limits::set(&admin, operator, name, request).await?))
}
