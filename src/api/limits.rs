//! Endpoints that list limits with their sources and override them at run time.

use super::error::{ApiResult, ApiError, did_you_mean, reason};
use super::types::{ChangeResponse, LimitList, LimitDetails, SetLimit};
use super::state::ApiState;
use trued_db::limits;
use crate::auth::Authenticated;
use trued_planner::limits::{EffectiveLimit, LimitError, LimitOverrides};
use axum::Json;
use axum::extract::{Path, State};

/// `GET /api/v1/limits`
///
/// # Errors
/// Fails on a database error.
pub async fn list(State(api): State<ApiState>) -> ApiResult<LimitList> {
    Ok(Json(LimitList { limits: rows(&api).await? }))
}

/// Returns all limits with their effective values.
pub(super) async fn rows(api: &ApiState) -> Result<Vec<LimitDetails>, ApiError> {
    let rows = limits::all(&api.db).await?;
    let set = pairs(&rows);
    let definitions = api.limits.repairs.snapshot();
    let known = LimitOverrides { repairs: &definitions, in_flight: api.limits.in_flight, overrides: &set };
    Ok(known.all().into_iter().map(|effective| row(effective, &rows)).collect())
}

/// `PUT /api/v1/limits/{name}`: overrides a limit, or removes the override if no value is given.
///
/// # Errors
/// Fails if the limit does not exist, the value is out of range, the reason is missing, or on a
/// database error.
pub async fn set(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<SetLimit>,
) -> ApiResult<ChangeResponse> {
    let reason = reason(&request.reason)?;
    let rows = limits::all(&api.db).await?;
    let set = pairs(&rows);
    let definitions = api.limits.repairs.snapshot();
    let known = LimitOverrides { repairs: &definitions, in_flight: api.limits.in_flight, overrides: &set };
    let to_api_error = |error: LimitError| to_api_error(&error, &known);
    let effective = known.effective(&name).ok_or_else(|| {
        let problem = to_api_error(LimitError::Unknown { name: name.clone() });
        if (api.hooks.goals)().iter().all(|goal| goal.name != name) {
            return problem;
        }
        problem.hint(format!(
            "{name} is a goal: set its limits with `trued goal set {name} --param NAME=VALUE --reason TEXT`"
        ))
    })?;
    let value = request.value.map(|text| known.parse_value(&name, &text)).transpose().map_err(to_api_error)?;
    let owner = if value.is_some() { "run time" } else { default_source(&name) };
    let message = format!("{name} is {} ({owner}); it was {}", value.unwrap_or(effective.configured), effective.value);
    if request.dry_run {
        return Ok(Json(ChangeResponse { message: format!("{message} (dry run)"), changed: false }));
    }
    let changed = limits::set(&api.db, &name, value, &operator.name, reason).await?;
    Ok(Json(ChangeResponse { message, changed }))
}

fn pairs(rows: &[limits::LimitOverride]) -> Vec<(String, i64)> {
    rows.iter().map(|row| (row.name.clone(), row.value)).collect()
}

/// Returns the source of a limit that has no run-time override.
fn default_source(name: &str) -> &'static str {
    if name == trued_planner::limits::FLEET_IN_FLIGHT { "configuration" } else { "file" }
}

fn row(effective: EffectiveLimit, rows: &[limits::LimitOverride]) -> LimitDetails {
    let set = rows.iter().find(|row| effective.overridden && row.name == effective.name);
    LimitDetails {
        owner: if effective.overridden { "run time" } else { default_source(&effective.name) }.to_owned(),
        actor: set.map(|row| row.actor.clone()),
        at: set.map(|row| row.at),
        reason: set.and_then(|row| row.reason.clone()),
        name: effective.name,
        value: effective.value,
        configured: effective.configured,
        allowed: effective.allowed,
    }
}

fn to_api_error(error: &LimitError, known: &LimitOverrides<'_>) -> ApiError {
    let LimitError::Unknown { name } = error else { return ApiError::bad_request(error.to_string()) };
    let names: Vec<String> = known.all().into_iter().map(|effective| effective.name).collect();
    let suggestion = did_you_mean(name, names.iter().map(String::as_str));
    ApiError::not_found(error.to_string())
        .hint(suggestion.unwrap_or_else(|| "list limits with trued limits show".to_owned()))
}
