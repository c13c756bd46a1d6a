//! HTTP handlers for [`trued_admin::quotas`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::State;
use trued_admin::{Admin, quotas};
use trued_api_types::{ChangeResponse, QuotaList, SetQuotaRequest, UnsetQuotaRequest};

/// `GET /api/v1/quotas`
pub async fn list(State(admin): State<Admin>) -> ApiResult<QuotaList> {
    Ok(Json(quotas::list(&admin).await?))
}

/// `POST /api/v1/quotas/set`
pub async fn set(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<SetQuotaRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(quotas::set(&admin, operator, request).await?))
}

/// `POST /api/v1/quotas/unset`
pub async fn unset(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<UnsetQuotaRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(quotas::unset(&admin, operator, request).await?))
}
