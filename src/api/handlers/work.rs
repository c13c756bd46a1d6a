//! HTTP handlers for [`trued_admin::work`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::backlog::BacklogQuery;
use trued_admin::history::HistoryQuery;
use trued_admin::work::{self, AttemptQuery};
use trued_api_types::{
    AttemptList, BacklogIds, BulkActionRequest, BulkActionResponse, CancelAttemptRequest,
    ChangeResponse, FindingDetails, FinishedAttemptList, RepairDetails, RepairList,
};

/// `GET /api/v1/backlog/ids`
pub async fn ids(
    State(admin): State<Admin>,
    Query(query): Query<BacklogQuery>,
) -> ApiResult<BacklogIds> {
    Ok(Json(work::ids(&admin, query).await?))
}

/// `GET /api/v1/backlog/{id}`
pub async fn show(State(admin): State<Admin>, Path(id): Path<i64>) -> ApiResult<FindingDetails> {
    Ok(Json(work::show(&admin, id).await?))
}

/// `POST /api/v1/backlog/retry`
pub async fn retry(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<BulkActionRequest>,
) -> ApiResult<BulkActionResponse> {
    Ok(Json(work::retry(&admin, operator, request).await?))
}

/// `POST /api/v1/backlog/cancel`
pub async fn cancel(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<BulkActionRequest>,
) -> ApiResult<BulkActionResponse> {
    Ok(Json(work::cancel(&admin, operator, request).await?))
}

/// `POST /api/v1/backlog/bump`
pub async fn bump(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<BulkActionRequest>,
) -> ApiResult<BulkActionResponse> {
    Ok(Json(work::bump(&admin, operator, request).await?))
}

/// `GET /api/v1/attempts?after=&limit=`
pub async fn attempts(
    State(admin): State<Admin>,
    Query(query): Query<AttemptQuery>,
) -> ApiResult<AttemptList> {
    Ok(Json(work::attempts(&admin, query).await?))
}

/// `GET /api/v1/attempts/ended?before=&limit=`
pub async fn ended(
    State(admin): State<Admin>,
    Query(query): Query<HistoryQuery>,
) -> ApiResult<FinishedAttemptList> {
    Ok(Json(work::ended(&admin, query).await?))
}

/// `POST /api/v1/attempts/{id}/cancel`
pub async fn cancel_attempt(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(id): Path<i64>,
    Json(request): Json<CancelAttemptRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(work::cancel_attempt(&admin, operator, id, request).await?))
}

/// `GET /api/v1/repairs`
pub async fn repairs(State(admin): State<Admin>) -> ApiResult<RepairList> {
    Ok(Json(work::repairs(&admin).await?))
}

/// `GET /api/v1/repairs/{name}`
pub async fn repair(
    State(admin): State<Admin>,
    Path(name): Path<String>,
) -> ApiResult<RepairDetails> {
    Ok(Json(work::repair(&admin, name).await?))
}
