//! Goals that still run although their files were deleted. They are shown from the text stored in
//! the database.

use super::super::error::ApiError;
use super::super::state::ApiState;
use trued_db::goals;
use trued_goals::Goal;
use trued_goals::library::GoalEntry;
use trued_model::goal::GoalStatus;
use std::path::Path;
use std::sync::Arc;

/// Returns goals that the database lists as running but that are missing from `entries`.
/// Controllers drop a goal slightly later than this process does.
///
/// # Errors
/// Fails on a database error.
pub(super) async fn deleted_goals(api: &ApiState, states: &[GoalStatus], entries: &[GoalEntry]) -> Result<Vec<GoalEntry>, ApiError> {
    let running = states.iter().filter(|status| status.digest.is_some());
    let deleted_goals: Vec<_> =
        running.filter(|status| entries.iter().all(|entry| entry.name != status.goal)).collect();
    if deleted_goals.is_empty() {
        return Ok(Vec::new());
    }
    let texts = goals::definitions(&api.db, deleted_goals.iter().map(|status| status.goal.clone()).collect()).await?;
    let entry = |status: &GoalStatus| {
        let file = status.file_error.as_deref().and_then(path_from_error).map(str::to_owned);
        let file = file.unwrap_or_else(|| format!("{}.sql", status.goal));
        let text = texts.get(&status.goal)?;
        let goal = Goal::parse_stored(Path::new(&file), text, api.source.engine()).ok()?;
        Some(GoalEntry { name: status.goal.clone(), running: Some(Arc::new(goal)), ..GoalEntry::default() })
    };
    Ok(deleted_goals.into_iter().filter_map(entry).collect())
}

/// Extracts the file path at the start of an error message.
pub(super) fn path_from_error(error: &str) -> Option<&str> {
    let end = error.find(".sql:")? + ".sql".len();
    error.get(..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_path_from_error() {
        assert_eq!(path_from_error("goals/x.sql:7:12: no such column"), Some("goals/x.sql"));
        assert_eq!(path_from_error("goals cannot be asked"), None);
    }
}
