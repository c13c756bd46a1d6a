//! HTTP handlers for [`trued_admin::adopt`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, State};
use trued_admin::{Admin, adopt};
use trued_api_types::{AdoptReplicaRequest, ChangeResponse};

/// `POST /api/v1/repositories/{name}/adopt`
pub async fn adopt(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<AdoptReplicaRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(adopt::adopt(&admin, operator, name, request).await?))
}
