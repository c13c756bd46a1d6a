//! Looks up the goals that this process has loaded, with their overrides and running versions.

use crate::error::{AdminError, did_you_mean};
use crate::expiry::format_timestamp;
use crate::state::Admin;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trued_db::{Database, DatabaseError, goal_overrides, goals};
use trued_goals::library::GoalEntry;
use trued_goals::overrides::GoalOverride;
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, header};
use trued_model::goal::{GoalHealthCode, GoalStatus};
use trued_model::step::Step;

/// Returns all goals from their current files with overrides applied. For an invalid file, returns
/// the version that controllers run.
pub(crate) async fn goal_entries(admin: &Admin) -> Result<Vec<GoalEntry>, AdminError> {
    load_entries(admin, |entry| entry.error.is_some()).await
}

/// Returns the version of a goal that controllers run, if any, regardless of its current file.
pub(crate) async fn running_version(
    admin: &Admin,
    name: &str,
) -> Result<Option<Arc<Goal>>, AdminError> {
    let entries = load_entries(admin, |entry| entry.name == name).await?;
    Ok(entries.into_iter().find(|entry| entry.name == name).and_then(|entry| entry.running))
}

/// Returns all goals. Those selected by `use_running_version` get the version that controllers run,
/// which may differ from the one loaded here.
async fn load_entries(
    admin: &Admin,
    use_running_version: impl Fn(&GoalEntry) -> bool,
) -> Result<Vec<GoalEntry>, AdminError> {
    admin.goal_files.reload().await;
    let mut entries = admin.goal_files.entries();
    if entries.iter().any(&use_running_version) {
        let selected = entries.iter_mut().filter(|entry| use_running_version(entry)).collect();
        switch_to_running_versions(admin, selected).await?;
    }
    let overrides = load_overrides(&admin.db, &admin.config_overrides).await?;
    Ok(entries.iter().map(|entry| entry.with_overrides(&overrides)).collect())
}

/// Replaces each loaded version that controllers do not run with the one stored in the database.
async fn switch_to_running_versions(
    admin: &Admin,
    mut entries: Vec<&mut GoalEntry>,
) -> Result<(), AdminError> {
    let states = goals::states(&admin.db).await?;
    let running_digest =
        |name: &str| states.iter().find(|status| status.goal == name)?.digest.as_ref();
    entries.retain(|entry| {
        let loaded = entry.running.as_ref().map(|goal| &goal.digest);
        running_digest(&entry.name).is_some_and(|running| Some(running) != loaded)
    });
    if entries.is_empty() {
        return Ok(());
    }

    let names = entries.iter().map(|entry| entry.name.clone()).collect();
    let texts = goals::definitions(&admin.db, names).await?;
    for entry in entries {
        let path = match &entry.running {
            Some(loaded) => loaded.path.clone(),
            None => format!("{}.sql", entry.name).into(),
        };
        if let Some(text) = texts.get(&entry.name)
            && let Ok(goal) = Goal::parse(&path, text, admin.source.engine())
            && running_digest(&entry.name) == Some(&goal.digest)
        {
            entry.running = Some(Arc::new(goal));
        }
    }
    Ok(())
}

/// Returns one goal from [`goal_entries`].
pub(crate) async fn find_goal(admin: &Admin, name: &str) -> Result<GoalEntry, AdminError> {
    let entries = goal_entries(admin).await?;
    let known: Vec<_> = entries.iter().map(|entry| entry.name.clone()).collect();
    match entries.into_iter().find(|entry| entry.name == name) {
        Some(entry) => Ok(entry),
        None => Err(goal_not_found(admin, name, &known).await),
    }
}

/// Returns the running version of the goal with this name, if there is one.
pub(crate) fn find_running<'a>(entries: &'a [GoalEntry], name: &str) -> Option<&'a Goal> {
    entries.iter().find(|entry| entry.name == name)?.running.as_deref()
}

/// Returns the running version of a goal, or an error that says why there is none.
pub(crate) fn running(entry: &GoalEntry) -> Result<&Arc<Goal>, AdminError> {
    entry
        .running
        .as_ref()
        .ok_or_else(|| no_running_version_error(&entry.name, entry.error.as_deref()))
}

/// Returns an evaluator that, like a controller's, proposes no move that a placement rule forbids.
pub(crate) async fn evaluator(admin: &Admin) -> Result<GoalEvaluator, AdminError> {
    let goals = goal_entries(admin).await?.into_iter().filter_map(|entry| entry.running);
    let rules = goals.filter(|goal| goal.is_enforced_placement_rule()).collect();
    Ok(admin.source.clone().with_placement_rules(rules))
}

/// Builds the error for a request about a goal with no running version.
fn no_running_version_error(name: &str, error: Option<&str>) -> AdminError {
    let cause = error.map_or_else(String::new, |error| format!(": {error}"));
    AdminError::refused(format!("no version of goal {name} is running{cause}"))
        .hint(format!("fix its file; `trued goal show {name}` shows the error"))
}

/// Returns all goal overrides: first those from the configuration, then those from the database.
pub async fn load_overrides(
    db: &Database,
    configured: &[GoalOverride],
) -> Result<Vec<GoalOverride>, DatabaseError> {
    let mut overrides = configured.to_vec();
    for row in goal_overrides::all(db).await? {
        let origin =
            format!("set by {} on {}: {}", row.actor, format_timestamp(row.at), row.reason);
        overrides.push(GoalOverride { origin, goal: row.goal, name: row.name, value: row.value });
    }
    Ok(overrides)
}

/// Returns the status of a goal.
pub(crate) async fn find_goal_status(admin: &Admin, name: &str) -> Result<GoalStatus, AdminError> {
    let mut states = goals::states(&admin.db).await?;
    if let Some(index) = states.iter().position(|status| status.goal == name) {
        return Ok(states.swap_remove(index));
    }
    let known: Vec<_> = states.into_iter().map(|status| status.goal).collect();
    Err(goal_not_found(admin, name, &known).await)
}

/// Builds the not-found error for a goal name.
pub(crate) async fn goal_not_found(admin: &Admin, name: &str, known: &[String]) -> AdminError {
    let entry = admin.goal_files.entries().into_iter().find(|entry| entry.name == name);
    if let Some(error) = entry.and_then(|entry| entry.error) {
        return AdminError::not_found(format!("no version of goal {name:?} is running: {error}"));
    }

    let directory = goals_directory(admin);
    let goal = name.to_owned();
    let find_hint = move || directory.and_then(|directory| unloaded_file_hint(&directory, &goal));
    let file_hint = tokio::task::spawn_blocking(find_hint).await.ok().flatten();

    let problem = AdminError::not_found(format!("goal {name:?} not found"));
    if let Some(hint) = file_hint {
        return problem.hint(hint);
    }
    match did_you_mean(name, known.iter().map(String::as_str)) {
        Some(hint) => problem.hint(hint),
        None => problem.hint(format!("available goals: {}", known.join(", "))),
    }
}

/// Infers the goals directory from the paths of running goals.
fn goals_directory(admin: &Admin) -> Option<PathBuf> {
    let entries = admin.goal_files.entries();
    let parent_directory =
        |entry: &GoalEntry| Some(entry.running.as_ref()?.path.parent()?.to_owned());
    entries.iter().find_map(parent_directory)
}

/// Returns a hint if the goal's file exists but is not loaded yet.
fn unloaded_file_hint(directory: &Path, goal: &str) -> Option<String> {
    // The name is untrusted input: prevent path traversal.
    if !goal.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_')) {
        return None;
    }
    let file = directory.join(format!("{goal}.sql"));
    let poll = "files are polled every few seconds (goals.poll_interval): try again";
    file.is_file()
        .then(|| format!("its file {} exists but is not loaded yet; {poll}", file.display()))
}

/// Returns all values of a key in the goal's header.
pub(crate) fn header_values(goal: &Goal, key: &str) -> Vec<String> {
    let lines = header::read(&goal.text).map(|header| header.lines).unwrap_or_default();
    lines.iter().filter(|line| line.key == key).map(|line| line.value.to_owned()).collect()
}

/// Returns the names of the running goals whose repair has this step.
pub(crate) fn goals_with_step(admin: &Admin, step: Step) -> Vec<String> {
    let repairs = admin.limits.repairs.snapshot();
    let has_step = |name: &str| repairs.get(name).is_some_and(|repair| repair.step == step);
    let running = admin.goal_files.entries().into_iter().filter_map(|entry| entry.running);
    running
        .filter(|goal| goal.repair.as_deref().is_some_and(has_step))
        .map(|goal| goal.name.clone())
        .collect()
}

/// Returns the `health` header of each running goal that has one, by goal name.
pub(crate) fn goal_codes(admin: &Admin) -> BTreeMap<String, GoalHealthCode> {
    let entries = admin.goal_files.entries().into_iter();
    entries.filter_map(|entry| Some((entry.name, entry.running?.health?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_at_unloaded_file() {
        let goals = tempfile::tempdir().unwrap();
        let directory = goals.path();
        assert_eq!(unloaded_file_hint(directory, "x"), None);
        std::fs::write(directory.join("x.sql"), "").unwrap();
        let hint = unloaded_file_hint(directory, "x").unwrap();
        assert!(
            hint.contains("x.sql exists but is not loaded yet; files are polled every few"),
            "{hint}"
        );
        assert_eq!(unloaded_file_hint(directory, "../x"), None);
    }
}
