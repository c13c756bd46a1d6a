//! HTTP handlers for [`trued_admin::dry_run`].

use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::history::HistoryQuery;
use trued_admin::{Admin, dry_run};
use trued_api_types::{DiffGoalRequest, GoalDiff, GoalHistory, GoalPlan};

/// `POST /api/v1/goals/diff`
pub async fn diff(
    State(admin): State<Admin>,
    Json(request): Json<DiffGoalRequest>,
) -> ApiResult<GoalDiff> {
    Ok(Json(dry_run::diff(&admin, request).await?))
}

/// `GET /api/v1/goals/{name}/explain`
pub async fn explain(State(admin): State<Admin>, Path(name): Path<String>) -> ApiResult<GoalPlan> {
    Ok(Json(dry_run::explain(&admin, name).await?))
}

/// `GET /api/v1/goals/{name}/history?before=&limit=`
pub async fn history(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Query(query): Query<HistoryQuery>,
) -> ApiResult<GoalHistory> {
    Ok(Json(dry_run::history(&admin, name, query).await?))
}
