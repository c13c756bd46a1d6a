//! Endpoints that temporarily mute health codes and unmet-goal warnings. Mutes expire automatically
//! and are audited.

use super::health_checks::{ALL, muted};
use super::fileservers::with_audit;
use super::error::{ApiResult, ApiError, did_you_mean, reason};
use super::types::{ChangeResponse, ChangeRequest, MuteRequest};
use super::state::ApiState;
use super::overrides::{self, resolve_expiry, format_timestamp};
use trued_db::{goals, pauses};
use trued_goals::diagnostic::nearest;
use crate::auth::Authenticated;
use axum::Json;
use axum::extract::{Path, State};

/// `POST /api/v1/health/{name}/mute`
///
/// # Errors
/// Fails if the code or goal does not exist or cannot be muted, if the reason or expiry is invalid,
/// or on a database error.
pub async fn mute(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<MuteRequest>,
) -> ApiResult<ChangeResponse> {
    let code = resolve_code(&api, &name, mute_command).await?;
    let reason = reason(&request.reason)?;
    if let Some(page) = muted::unmutable_code(&code) {
        return Err(ApiError::unsafe_now(format!("{code} cannot be muted: it needs immediate attention"))
            .hint(format!("see docs/runbook/{page}.md")));
    }
    let until = resolve_expiry("a mute", api.db.now().await?, request.until, request.for_ms)?;
    let end = format_timestamp(until);
    if request.dry_run {
        return Ok(Json(ChangeResponse { message: format!("{code} would be muted until {end}"), changed: false }));
    }
    let db = with_audit(&api, &operator, "health.mute", &code, Some(reason), serde_json::json!({ "until": until }));
    pauses::put(&db, &pauses::health_code_key(&code), &operator.name, reason, Some(until)).await?;
    Ok(Json(ChangeResponse { message: format!("{code} is muted until {end}"), changed: true }))
}

/// `POST /api/v1/health/{name}/unmute`
///
/// # Errors
/// Fails if the code or goal does not exist, or on a database error.
pub async fn unmute(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<ChangeRequest>,
) -> ApiResult<ChangeResponse> {
    // Check existing mutes first: the goal may have been deleted since.
    let matches_name = |item: &pauses::Pause| item.code().is_some_and(|code| code.eq_ignore_ascii_case(&name));
    let existing = pauses::all(&api.db).await?.into_iter().find(matches_name);
    let code = match existing.as_ref().and_then(pauses::Pause::code) {
        Some(code) => code.to_owned(),
        None => resolve_code(&api, &name, unmute_command).await?,
    };
    if existing.is_none() || request.dry_run {
        let message = match existing {
            Some(_) => format!("{code} would be unmuted"),
            None => format!("{code} is not muted"),
        };
        return Ok(Json(ChangeResponse { message, changed: false }));
    }
    let detail = serde_json::json!({ "was": existing });
    let db = with_audit(&api, &operator, "health.unmute", &code, request.reason.as_deref(), detail);
    pauses::end(&db, &pauses::health_code_key(&code)).await?;
    Ok(Json(ChangeResponse { message: format!("{code} is unmuted"), changed: true }))
}

/// Resolves a health code or goal warning, ignoring the case of the code. The callback formats the
/// command suggested for a goal.
async fn resolve_code(api: &ApiState, name: &str, format_command: fn(&str) -> String) -> Result<String, ApiError> {
    if let Some(code) = ALL.iter().find(|code| code.eq_ignore_ascii_case(name)) {
        return Ok((*code).to_owned());
    }
    if let Some(goal) = muted::goal(name) {
        return Ok(muted::goal_mute_name(&overrides::find_goal_status(api, goal).await?.goal));
    }
    let problem = ApiError::not_found(format!("unknown health code {name:?}"));
    let goal = strip_unmet_prefix(name);
    if goal.is_empty() {
        return Err(problem.hint(format!("specify the unmet goal: {}", format_command("NAME"))));
    }
    let states = goals::states(&api.db).await?;
    let names = || states.iter().map(|item| item.goal.as_str());
    let exact = names().find(|item| *item == goal);
    // Some goal names resemble a code, such as `headroom-remains`.
    if exact.is_none()
        && goal == name
        && let Some(suggestion) = did_you_mean(&name.to_uppercase(), ALL.iter().copied())
    {
        return Err(problem.hint(suggestion));
    }
    Err(problem.hint(match exact.or_else(|| nearest(goal, names())) {
        Some(closest) => format!("for the warning that goal {closest} is unmet, use {}", format_command(closest)),
        None => format!("health codes: {}; for an unmet goal: {}:NAME", ALL.join(", "), muted::UNMET),
    }))
}

/// Extracts the goal name from `GOAL_UNMET=NAME` or a bare name.
fn strip_unmet_prefix(name: &str) -> &str {
    let (start, rest) = name.split_at_checked(muted::UNMET.len()).unwrap_or_default();
    let rest = if start.eq_ignore_ascii_case(muted::UNMET) { rest } else { name };
    rest.trim_start_matches(|c: char| !c.is_alphanumeric())
}

/// Formats the command that mutes a goal's unmet warning.
pub(super) fn mute_command(goal: &str) -> String {
    format!("`trued health mute {} --for 2h --reason TEXT`", muted::goal_mute_name(goal))
}

/// Formats the command that unmutes a goal's unmet warning.
fn unmute_command(goal: &str) -> String {
    format!("`trued health unmute {}`", muted::goal_mute_name(goal))
}
