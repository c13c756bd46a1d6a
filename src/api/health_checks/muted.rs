//! Mutes of health codes and unmet-goal warnings. A mute has an expiry and a reason. A muted code
//! raises no alert but is still listed.

use super::super::types::MutedCode;
use trued_db::pauses::Pause;
use trued_model::humanize::format_count;
use trued_model::goal::{GoalState, GoalStatus};

/// Codes that cannot be muted: a repository has at most one healthy replica, or the database that
/// stores the mutes is down.
pub const UNMUTABLE_CODES: &[&str] = &["SQL_AWAY", "NO_COPY", "LAST_COPY"];

/// Goals whose warnings cannot be muted, each with its equivalent health code.
const UNMUTABLE_GOALS: &[(&str, &str)] = &[("copies-exist", "NO_COPY"), ("last-copies-safe", "LAST_COPY")];

/// Pseudo-code for muting an unmet goal's warning, written `GOAL_UNMET:<goal>`. It is never raised.
pub const UNMET: &str = "GOAL_UNMET";

/// Returns the name under which a goal's unmet warning is muted.
#[must_use]
pub fn goal_mute_name(goal: &str) -> String {
    format!("{UNMET}:{goal}")
}

/// Extracts the goal from `GOAL_UNMET:<goal>`. The prefix is case-insensitive.
#[must_use]
pub fn goal(name: &str) -> Option<&str> {
    let (code, goal) = name.split_once(':')?;
    code.eq_ignore_ascii_case(UNMET).then_some(goal)
}

/// If `name` cannot be muted, returns the code whose runbook page explains why.
#[must_use]
pub fn unmutable_code(name: &str) -> Option<&'static str> {
    if let Some(goal) = goal(name) {
        return UNMUTABLE_GOALS.iter().find(|(unmutable_code, _)| *unmutable_code == goal).map(|(_, code)| *code);
    }
    UNMUTABLE_CODES.iter().copied().find(|unmutable_code| *unmutable_code == name)
}

/// Returns the active mute of a code or goal warning, without the muted message.
#[must_use]
pub fn find_mute(code: &str, pauses: &[Pause]) -> Option<MutedCode> {
    let mute = pauses.iter().find(|entry| entry.code() == Some(code))?;
    let until = mute.until.filter(|_| unmutable_code(code).is_none())?;
    Some(MutedCode {
        code: code.to_owned(),
        message: None,
        by: mute.actor.clone(),
        reason: mute.reason.clone(),
        until,
        since: mute.at,
    })
}

/// Whether the goal's unmet warning is muted.
#[must_use]
pub fn is_goal_muted(goal: &str, pauses: &[Pause]) -> bool {
    find_mute(&goal_mute_name(goal), pauses).is_some()
}

/// Returns the muted goal warnings with their messages.
pub(super) fn muted_goal_warnings(goals: &[GoalStatus], pauses: &[Pause]) -> Vec<MutedCode> {
    let to_muted_code = |pause: &Pause| {
        let code = pause.code()?;
        let name = goal(code)?;
        let unmet = goals.iter().find(|entry| entry.goal == name && entry.state == GoalState::Unmet);
        let sentence = unmet.map(|entry| {
            let qualifier = if entry.is_lower_bound { "at least " } else { "" };
            format!("{name} is unmet, {qualifier}{}", format_count(entry.findings, "finding"))
        });
        Some(MutedCode { message: sentence, ..find_mute(code, pauses)? })
    };
    pauses.iter().filter_map(to_muted_code).collect()
}
