//! Operations that temporarily mute health codes and unmet-goal warnings. Mutes expire
//! automatically and are audited.

use super::error::{AdminError, did_you_mean, reason};
use super::fileservers::with_audit;
use super::health_checks::{ALL, goal_codes, muted};
use super::overrides::{self, format_timestamp, resolve_expiry};
use super::state::Admin;
use trued_api_types::{ChangeRequest, ChangeResponse, MuteRequest};
use trued_db::{goals, pauses};
use trued_goals::diagnostic::nearest;
use trued_model::operator::Operator;

/// Mutes a health code or an unmet-goal warning.
///
/// # Errors
/// Fails if the code or goal does not exist or cannot be muted, if the reason or expiry is invalid,
/// or on a database error.
pub async fn mute(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: MuteRequest,
) -> Result<ChangeResponse, AdminError> {
    let code = resolve_code(admin, &name, mute_command).await?;
    let reason = reason(&request.reason)?;
    if let Some(page) = unmutable_code(admin, &code) {
        return Err(AdminError::unsafe_now(format!(
            "{code} cannot be muted: it needs immediate attention"
        ))
        .hint(format!("see docs/runbook/{page}.md")));
    }
    let until = resolve_expiry("a mute", admin.db.now().await?, request.until, request.for_ms)?;
    let end = format_timestamp(until);
    if request.dry_run {
        return Ok(ChangeResponse {
            message: format!("{code} would be muted until {end}"),
            changed: false,
        });
    }
    let db = with_audit(
        admin,
        &operator,
        "health.mute",
        &code,
        Some(reason),
        serde_json::json!({ "until": until }),
    );
    pauses::put(&db, &pauses::health_code_key(&code), &operator.name, reason, Some(until)).await?;
    Ok(ChangeResponse { message: format!("{code} is muted until {end}"), changed: true })
}

/// If a code or goal warning cannot be muted, returns the code whose runbook page explains why.
fn unmutable_code(admin: &Admin, name: &str) -> Option<&'static str> {
    match muted::goal(name) {
        Some(goal) => muted::unmutable_code(goal_codes(admin).remove(goal)),
        None => muted::UNMUTABLE_CODES.iter().copied().find(|code| *code == name),
    }
}

/// Ends a mute.
///
/// # Errors
/// Fails if the code or goal does not exist, or on a database error.
pub async fn unmute(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: ChangeRequest,
) -> Result<ChangeResponse, AdminError> {
    // Check existing mutes first: the goal may have been deleted since.
    let matches_name =
        |item: &pauses::Pause| item.code().is_some_and(|code| code.eq_ignore_ascii_case(&name));
    let existing = pauses::all(&admin.db).await?.into_iter().find(matches_name);
    let code = match existing.as_ref().and_then(pauses::Pause::code) {
        Some(code) => code.to_owned(),
        None => resolve_code(admin, &name, unmute_command).await?,
    };
    if existing.is_none() || request.dry_run {
        let message = match existing {
            Some(_) => format!("{code} would be unmuted"),
            None => format!("{code} is not muted"),
        };
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "was": existing });
    let db =
        with_audit(admin, &operator, "health.unmute", &code, request.reason.as_deref(), detail);
    pauses::end(&db, &pauses::health_code_key(&code)).await?;
    Ok(ChangeResponse { message: format!("{code} is unmuted"), changed: true })
}

/// Resolves a health code or goal warning, ignoring the case of the code. The callback formats the
/// command suggested for a goal.
async fn resolve_code(
    admin: &Admin,
    name: &str,
    format_command: fn(&str) -> String,
) -> Result<String, AdminError> {
    if let Some(code) = ALL.iter().find(|code| code.eq_ignore_ascii_case(name)) {
        return Ok((*code).to_owned());
    }
    if let Some(goal) = muted::goal(name) {
        return Ok(muted::goal_mute_name(&overrides::find_goal_status(admin, goal).await?.goal));
    }
    let problem = AdminError::not_found(format!("unknown health code {name:?}"));
    let goal = strip_unmet_prefix(name);
    if goal.is_empty() {
        return Err(problem.hint(format!("specify the unmet goal: {}", format_command("NAME"))));
    }
    let states = goals::states(&admin.db).await?;
    let names = || states.iter().map(|item| item.goal.as_str());
    let exact = names().find(|item| *item == goal);
    // An exact goal name takes precedence over a code that it resembles.
    if exact.is_none()
        && goal == name
        && let Some(suggestion) = did_you_mean(&name.to_uppercase(), ALL.iter().copied())
    {
        return Err(problem.hint(suggestion));
    }
    Err(problem.hint(match exact.or_else(|| nearest(goal, names())) {
        Some(closest) => {
            format!("for the warning that goal {closest} is unmet, use {}", format_command(closest))
        }
        None => {
            format!("health codes: {}; for an unmet goal: {}:NAME", ALL.join(", "), muted::UNMET)
        }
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
