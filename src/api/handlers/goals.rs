//! HTTP handlers for [`trued_admin::goals`].

use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::goals::{self, GoalRunQuery};
use trued_api_types::{
    CheckGoalRequest, CheckGoalResponse, EvaluateGoalsRequest, EvaluateGoalsResponse, GoalDetails,
    GoalList, GoalRun,
};

/// `GET /api/v1/goals`
pub async fn list(State(admin): State<Admin>) -> ApiResult<GoalList> {
    Ok(Json(goals::list(&admin).await?))
}

/// `GET /api/v1/goals/{name}`
pub async fn show(State(admin): State<Admin>, Path(name): Path<String>) -> ApiResult<GoalDetails> {
    Ok(Json(goals::show(&admin, name).await?))
}

/// `POST /api/v1/goals/check`
pub async fn check(
    State(admin): State<Admin>,
    Json(request): Json<CheckGoalRequest>,
) -> ApiResult<CheckGoalResponse> {
    Ok(Json(goals::check(&admin, request).await?))
}

/// `POST /api/v1/goals/evaluate`
pub async fn evaluate(
    State(admin): State<Admin>,
    Json(request): Json<EvaluateGoalsRequest>,
) -> ApiResult<EvaluateGoalsResponse> {
    Ok(Json(goals::evaluate(&admin, request).await?))
}

/// `GET /api/v1/goals/{name}/run?limit=`
pub async fn run(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Query(query): Query<GoalRunQuery>,
) -> ApiResult<GoalRun> {
    Ok(Json(goals::run(&admin, name, query).await?))
}
