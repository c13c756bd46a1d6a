//! HTTP handlers for [`trued_admin::push_log`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::push_log::{self, PushLogQuery};
use trued_api_types::{
    PushList, UndoPushRequest, UndoPushResponse, UndoPushesRequest, UndoPushesResponse,
};

/// `GET /api/v1/repositories/{name}/pushes?ref=&user=&since=&until=&forced=&push=&before=&limit=`
pub async fn list(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Query(query): Query<PushLogQuery>,
) -> ApiResult<PushList> {
    Ok(Json(push_log::list(&admin, Some(&name), query).await?))
}

/// `POST /api/v1/repositories/{name}/undo`
pub async fn undo(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<UndoPushRequest>,
) -> ApiResult<UndoPushResponse> {
    Ok(Json(push_log::undo::one(&admin, operator, &name, request).await?))
}

/// `GET /api/v1/pushes?ref=&user=&since=&until=&forced=&push=&before=&limit=`
pub async fn list_all(
    State(admin): State<Admin>,
    Query(query): Query<PushLogQuery>,
) -> ApiResult<PushList> {
    Ok(Json(push_log::list(&admin, None, query).await?))
}

/// `POST /api/v1/pushes/undo`
pub async fn undo_many(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<UndoPushesRequest>,
) -> ApiResult<UndoPushesResponse> {
    Ok(Json(push_log::undo::many(&admin, operator, request).await?))
}
