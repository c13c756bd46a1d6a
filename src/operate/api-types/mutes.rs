//! Names under which unmet-goal warnings are muted.

/// Pseudo-code for muting an unmet goal's warning, written `GOAL_UNMET:<goal>`. It is never raised.
pub const UNMET: &str = "GOAL_UNMET";

/// Returns the name under which a goal's unmet warning is muted.
pub fn goal_mute_name(goal: &str) -> String {
    format!("{UNMET}:{goal}")
}

/// Extracts the goal from `GOAL_UNMET:<goal>`. The prefix is case-insensitive.
pub fn goal(name: &str) -> Option<&str> {
    let (code, goal) = name.split_once(':')?;
    code.eq_ignore_ascii_case(UNMET).then_some(goal)
}
