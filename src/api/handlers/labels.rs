//! HTTP handlers for [`trued_admin::labels`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::State;
use trued_admin::{Admin, labels};
use trued_api_types::{ChangeResponse, LabelRequest};
use trued_db::labels::LabelOwner;

/// `POST /api/v1/labels/fileservers`
pub async fn fileservers(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<LabelRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(labels::change(&admin, operator, LabelOwner::Fileserver, request).await?))
}

/// `POST /api/v1/labels/repositories`
pub async fn repositories(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<LabelRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(labels::change(&admin, operator, LabelOwner::Repository, request).await?))
}
