//! Names under which health codes and unmet-goal warnings are muted.

/// Codes that cannot be muted: a repository has at most one healthy replica, or the database that
/// stores the mutes is down.
pub const UNMUTABLE_CODES: &[&str] = &["DATABASE_DOWN", "NO_REPLICA", "LAST_REPLICA"];

/// Goals whose warnings cannot be muted, each with its equivalent health code.
const UNMUTABLE_GOALS: &[(&str, &str)] =
    &[("copies-exist", "NO_REPLICA"), ("last-copies-safe", "LAST_REPLICA")];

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
        return UNMUTABLE_GOALS
            .iter()
            .find(|(unmutable_goal, _)| *unmutable_goal == goal)
            .map(|(_, code)| *code);
    }
    UNMUTABLE_CODES.iter().copied().find(|unmutable_code| *unmutable_code == name)
}
