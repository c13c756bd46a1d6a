//! HTTP handlers for [`trued_admin::status`].

use crate::error::ApiResult;
use axum::Json;
use axum::extract::State;
use trued_admin::{Admin, status};
use trued_api_types::FleetStatus;

/// `GET /api/v1/status`
pub async fn show(State(admin): State<Admin>) -> ApiResult<FleetStatus> {
    Ok(Json(status::show(&admin).await?))
}
