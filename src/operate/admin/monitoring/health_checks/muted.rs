//! Mutes of health codes and unmet-goal warnings. A mute has an expiry and a reason. A muted code
//! raises no alert but is still listed.

use super::HealthInputs;
use std::collections::BTreeMap;
use trued_api_types::MutedCode;
use trued_db::pauses::Pause;
use trued_model::goal::{GoalHealthCode, GoalState};
use trued_model::humanize::format_count;

pub use trued_api_types::mutes::{UNMET, UNMUTABLE_CODES, goal, goal_mute_name, unmutable_code};

/// Returns the active mute of a code or goal warning, without the muted message.
pub fn find_mute(code: &str, pauses: &[Pause]) -> Option<MutedCode> {
    let mute = pauses.iter().find(|entry| entry.code() == Some(code))?;
    let until = mute.until.filter(|_| !UNMUTABLE_CODES.contains(&code))?;
    Some(MutedCode {
        code: code.to_owned(),
        message: None,
        by: mute.actor.clone(),
        reason: mute.reason.clone(),
        until,
        since: mute.at,
    })
}

/// Whether the goal's unmet warning is muted, as it always is for routine work. A mute may predate
/// the goal's `health` header.
pub fn is_goal_muted(
    goal: &str,
    pauses: &[Pause],
    codes: &BTreeMap<String, GoalHealthCode>,
) -> bool {
    let code = codes.get(goal).copied();
    code == Some(GoalHealthCode::Routine)
        || (unmutable_code(code).is_none() && find_mute(&goal_mute_name(goal), pauses).is_some())
}

/// Returns the muted goal warnings with their messages.
pub(super) fn muted_goal_warnings(inputs: &HealthInputs<'_>) -> Vec<MutedCode> {
    let HealthInputs { goals, pauses, goal_codes, .. } = *inputs;
    let to_muted_code = |pause: &Pause| {
        let code = pause.code()?;
        let name = goal(code).filter(|name| is_goal_muted(name, pauses, goal_codes))?;
        let unmet =
            goals.iter().find(|entry| entry.goal == name && entry.state == GoalState::Unmet);
        let message = unmet.map(|entry| {
            let qualifier = if entry.is_lower_bound { "at least " } else { "" };
            format!("{name} is unmet, {qualifier}{}", format_count(entry.findings, "finding"))
        });
        Some(MutedCode { message, ..find_mute(code, pauses)? })
    };
    pauses.iter().filter_map(to_muted_code).collect()
}
