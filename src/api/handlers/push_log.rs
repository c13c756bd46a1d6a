//! HTTP handlers for [`trued_admin::push_log`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::push_log::{self, PushLogQuery};
use trued_api_types::{PushList, UndoPushRequest, UndoPushResponse};

/// `GET /api/v1/repositories/{name}/pushes?ref=&push=&before=&limit=`
pub async fn list(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Query(query): Query<PushLogQuery>,
) -> ApiResult<PushList> {
    Ok(Json(push_log::list(&admin, &name, query).await?))
}

/// `POST /api/v1/repositories/{name}/undo`
pub async fn undo(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<UndoPushRequest>,
) -> ApiResult<UndoPushResponse> {
    Ok(Json(push_log::undo(&admin, operator, &name, request).await?))
}
