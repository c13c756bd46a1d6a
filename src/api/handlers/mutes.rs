//! HTTP handlers for [`trued_admin::mutes`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, State};
use trued_admin::{Admin, mutes};
use trued_api_types::{ChangeRequest, ChangeResponse, MuteRequest};

/// `POST /api/v1/health/{name}/mute`
pub async fn mute(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<MuteRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(mutes::mute(&admin, operator, name, request).await?))
}

/// `POST /api/v1/health/{name}/unmute`
pub async fn unmute(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<ChangeRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(mutes::unmute(&admin, operator, name, request).await?))
}
