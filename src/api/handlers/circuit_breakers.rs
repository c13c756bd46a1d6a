//! HTTP handlers for [`trued_admin::circuit_breakers`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::State;
use trued_admin::{Admin, circuit_breakers};
use trued_api_types::{ApproveRequest, ChangeResponse};

/// `POST /api/v1/breakers/approve`
pub async fn approve(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<ApproveRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(circuit_breakers::approve(&admin, operator, request).await?))
}
