//! HTTP handlers for [`trued_admin::prunes`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, State};
use trued_admin::{Admin, prunes};
use trued_api_types::{ChangeResponse, PurgeProgress, PurgeUnreachableRequest};

/// `POST /api/v1/repositories/{name}/purge-unreachable`
pub async fn request(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<PurgeUnreachableRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(prunes::request(&admin, operator, name, request).await?))
}

/// `GET /api/v1/repositories/{name}/purge-unreachable`
pub async fn progress(
    State(admin): State<Admin>,
    Path(name): Path<String>,
) -> ApiResult<PurgeProgress> {
    Ok(Json(prunes::progress(&admin, name).await?))
}
