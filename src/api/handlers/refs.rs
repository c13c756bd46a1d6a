//! HTTP handlers for [`trued_admin::refs`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, State};
use trued_admin::{Admin, refs};
use trued_api_types::{ChangeResponse, SetHeadRequest, UpdateRefsRequest, UpdateRefsResponse};

/// `PUT /api/v1/repositories/{name}/head`
pub async fn set_head(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<SetHeadRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(refs::set_head(&admin, operator, name, request).await?))
}

/// `POST /api/v1/repositories/{name}/refs`
pub async fn change(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<UpdateRefsRequest>,
) -> ApiResult<UpdateRefsResponse> {
    Ok(Json(refs::change(&admin, operator, name, request).await?))
}
