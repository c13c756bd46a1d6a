//! HTTP handlers for [`trued_admin::debug_rules`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::State;
use trued_admin::{Admin, debug_rules};
use trued_api_types::{AddDebugRuleRequest, ChangeResponse, DebugRuleList, RemoveDebugRuleRequest};

/// `GET /api/v1/debug-rules`
pub async fn list(State(admin): State<Admin>) -> ApiResult<DebugRuleList> {
    Ok(Json(debug_rules::list(&admin).await?))
}

/// `POST /api/v1/debug-rules/add`
pub async fn add(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<AddDebugRuleRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(debug_rules::add(&admin, operator, request).await?))
}

/// `POST /api/v1/debug-rules/remove`
pub async fn remove(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<RemoveDebugRuleRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(debug_rules::remove(&admin, operator, request).await?))
}
