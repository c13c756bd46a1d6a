//! HTTP handlers for [`trued_admin::maintenance_leases`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::State;
use trued_admin::{Admin, maintenance_leases};
use trued_api_types::{
    ChangeResponse, MaintenanceLeaseRequest, MaintenanceLeaseResponse, ReleaseLeaseRequest,
};

/// `POST /api/v1/maintenance-leases`
pub async fn request(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<MaintenanceLeaseRequest>,
) -> ApiResult<MaintenanceLeaseResponse> {
    Ok(Json(maintenance_leases::request(&admin, operator, request).await?))
}

/// `POST /api/v1/maintenance-leases/release`
pub async fn release(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<ReleaseLeaseRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(maintenance_leases::release(&admin, operator, request).await?))
}
