//! HTTP handlers for [`trued_admin::components`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, State};
use trued_admin::{Admin, components};
use trued_api_types::{
    AddComponentRequest, ChangeResponse, FleetMembership, RevokeComponentRequest, RotateKeyRequest,
};

/// `GET /api/v1/components`
pub async fn list(State(admin): State<Admin>) -> ApiResult<FleetMembership> {
    Ok(Json(components::list(&admin).await?))
}

/// `POST /api/v1/components`
pub async fn add(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<AddComponentRequest>,
) -> ApiResult<FleetMembership> {
    Ok(Json(components::add(&admin, operator, request).await?))
}

/// `POST /api/v1/components/{name}/revoke`
pub async fn revoke(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<RevokeComponentRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(components::revoke(&admin, operator, name, request).await?))
}

/// `POST /api/v1/components/{name}/rotate`
pub async fn rotate(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<RotateKeyRequest>,
) -> ApiResult<FleetMembership> {
    Ok(Json(components::rotate(&admin, operator, name, request).await?))
}
