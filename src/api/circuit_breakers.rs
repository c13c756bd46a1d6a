//! Endpoint that lets an operator approve a tripped circuit breaker.

use super::health_checks::has_no_data;
use super::fileservers::record_audit;
use super::error::{ApiResult, ApiError, did_you_mean, reason};
use super::types::{ApproveRequest, ChangeResponse};
use super::state::ApiState;
use super::overrides;
use trued_db::{circuit_breakers, goals};
use trued_model::circuit_breaker::{name_for_goal, name_for_removals};
use crate::auth::Authenticated;
use axum::Json;
use axum::extract::State;

/// `POST /api/v1/brakes/approve`: releases a goal's circuit breakers, or one by name, until the
/// cause clears. For a goal that is `GOAL_DEAD`, accepts its empty population.
///
/// # Errors
/// Fails if the goal does not exist, no matching breaker is tripped, the reason is missing, or on a
/// database error.
pub async fn approve(State(api): State<ApiState>, operator: Authenticated, Json(request): Json<ApproveRequest>) -> ApiResult<ChangeResponse> {
    let reason = reason(&request.reason)?;
    let (target, names) = match (&request.goal, &request.breaker) {
        (Some(goal), None) => (goal.clone(), vec![name_for_goal(goal), name_for_removals(goal)]),
        (None, Some(brake)) => (brake.clone(), vec![brake.clone()]),
        _ => return Err(ApiError::bad_request("specify either a goal or a circuit breaker".to_owned())),
    };
    let all = circuit_breakers::all(&api.db).await?;
    let tripped: Vec<String> = all.into_iter().filter(|breaker| breaker.tripped).map(|breaker| breaker.name).collect();
    let no_data_goal = match &request.goal {
        Some(goal) => Some(overrides::find_goal_status(&api, goal).await?).filter(has_no_data),
        None => None,
    };
    if no_data_goal.is_none() && !names.iter().any(|name| tripped.contains(name)) {
        return Err(not_tripped_error(&target, &tripped));
    }
    if request.dry_run {
        let would = if no_data_goal.is_some() {
            "would be re-evaluated with an empty population allowed"
        } else {
            "would be approved: its held repairs could start"
        };
        return Ok(Json(ChangeResponse { message: format!("{target} {would}"), changed: false }));
    }
    let released = circuit_breakers::approve(&api.db, &names, &operator.name, reason).await?;
    if released.is_empty() && no_data_goal.is_none() {
        return Err(not_tripped_error(&target, &[]));
    }
    let mut messages = Vec::new();
    if !released.is_empty() {
        messages.push(format!("circuit breaker {} released until its cause clears", released.join(", ")));
    }
    if let Some(goal) = no_data_goal {
        let detail = serde_json::json!({ "looked_at": goal.error });
        record_audit(&api, &operator, "goal.approve", &goal.goal, Some(reason), detail).await?;
        goals::record_population(&api.db, &goal.goal, None).await?;
        (api.hooks.evaluate)(std::slice::from_ref(&goal.goal));
        messages.push(format!("goal {} may now have an empty population; re-evaluating", goal.goal));
    }
    Ok(Json(ChangeResponse { message: messages.join("; "), changed: true }))
}

fn not_tripped_error(target: &str, tripped: &[String]) -> ApiError {
    let problem = ApiError::not_found(format!("no circuit breaker is tripped for {target:?}"));
    match did_you_mean(target, tripped.iter().map(String::as_str)) {
        Some(hint) => problem.hint(hint),
        None if tripped.is_empty() => problem.hint("no circuit breakers are tripped"),
        None => problem.hint(format!("tripped circuit breakers: {}", tripped.join(", "))),
    }
}
