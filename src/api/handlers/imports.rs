//! HTTP handlers for [`trued_admin::imports`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, State};
use trued_admin::{Admin, imports};
use trued_api_types::{
    ChangeResponse, FinishImportRequest, ImportPlan, PlanImportRequest, RepositoryDetails,
};

/// `POST /api/v1/imports`
pub async fn plan(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<PlanImportRequest>,
) -> ApiResult<ImportPlan> {
    Ok(Json(imports::plan(&admin, operator, request).await?))
}

/// `POST /api/v1/imports/{id}/finish`
pub async fn finish(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(id): Path<i64>,
    Json(request): Json<FinishImportRequest>,
) -> ApiResult<RepositoryDetails> {
    Ok(Json(imports::finish(&admin, operator, id, request).await?))
}

/// `POST /api/v1/imports/{id}/abandon`
pub async fn abandon(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(id): Path<i64>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(imports::abandon(&admin, operator, id).await?))
}
