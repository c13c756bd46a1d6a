//! Operations that temporarily mute health codes and unmet-goal warnings. Mutes expire
//! automatically and are audited.

use crate::change::{Change, changed, unchanged};
use crate::error::{AdminError, did_you_mean};
use crate::expiry::{format_timestamp, resolve_expiry};
use crate::monitoring::health_checks::{ALL, muted};
use crate::reconciliation::loaded_goals::{find_goal_status, goal_codes};
use crate::state::Admin;
use crate::validate::reason;
use serde_json::json;
use trued_api_types::{ChangeRequest, ChangeResponse, MuteRequest};
use trued_db::{goals, pauses};
use trued_goals::diagnostic::nearest;
use trued_model::operator::Operator;

/// Mutes a health code or an unmet-goal warning.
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

    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = format!("{code} would be muted until {end}");
    let write = async {
        let db = change.audited("health.mute", &code, json!({ "until": until }));
        pauses::put(&db, &pauses::health_code_key(&code), &operator.name, reason, Some(until))
            .await?;
        Ok(changed(format!("{code} is muted until {end}")))
    };
    change.apply(preview, write).await
}

/// If a code or goal warning cannot be muted, returns the code whose runbook page explains why.
fn unmutable_code(admin: &Admin, name: &str) -> Option<&'static str> {
    match muted::goal(name) {
        Some(goal) => muted::unmutable_code(goal_codes(admin).remove(goal)),
        None => muted::UNMUTABLE_CODES.iter().copied().find(|code| *code == name),
    }
}

pub async fn unmute(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: ChangeRequest,
) -> Result<ChangeResponse, AdminError> {
    // Check existing mutes first: the goal may have been deleted since.
    let matches_name =
        |pause: &pauses::Pause| pause.code().is_some_and(|code| code.eq_ignore_ascii_case(&name));
    let existing = pauses::all(&admin.db).await?.into_iter().find(matches_name);
    let code = match existing.as_ref().and_then(pauses::Pause::code) {
        Some(code) => code.to_owned(),
        None => resolve_code(admin, &name, unmute_command).await?,
    };
    if existing.is_none() {
        return Ok(unchanged(format!("{code} is not muted")));
    }

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = format!("{code} would be unmuted");
    let write = async {
        let detail = json!({ "was": existing });
        let db = change.audited("health.unmute", &code, detail);
        if !pauses::end(&db, &pauses::health_code_key(&code)).await? {
            return Ok(unchanged(format!("{code} is not muted")));
        }
        Ok(changed(format!("{code} is unmuted")))
    };
    change.apply(preview, write).await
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
        return Ok(muted::goal_mute_name(&find_goal_status(admin, goal).await?.goal));
    }

    let problem = AdminError::not_found(format!("unknown health code {name:?}"));
    let goal = strip_unmet_prefix(name);
    if goal.is_empty() {
        return Err(problem.hint(format!("specify the unmet goal: {}", format_command("NAME"))));
    }

    let states = goals::states(&admin.db).await?;
    let names = || states.iter().map(|status| status.goal.as_str());
    let exact = names().find(|known| *known == goal);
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
pub(crate) fn mute_command(goal: &str) -> String {
    format!("`trued health mute {} --for 2h --reason TEXT`", muted::goal_mute_name(goal))
}

/// Formats the command that unmutes a goal's unmet warning.
fn unmute_command(goal: &str) -> String {
    format!("`trued health unmute {}`", muted::goal_mute_name(goal))
}
