//! HTTP handlers for [`trued_admin::overrides`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, State};
use trued_admin::{Admin, overrides};
use trued_api_types::{ChangeResponse, PauseGoalRequest, ResumeGoalRequest, SetOverridesRequest};

/// `POST /api/v1/goals/{name}/pause`
pub async fn pause(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<PauseGoalRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(overrides::pause(&admin, operator, name, request).await?))
}

/// `POST /api/v1/goals/{name}/resume`
pub async fn resume(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<ResumeGoalRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(overrides::resume(&admin, operator, name, request).await?))
}

/// `PUT /api/v1/goals/{name}/settings`
pub async fn set(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<SetOverridesRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(overrides::set(&admin, operator, name, request).await?))
}
