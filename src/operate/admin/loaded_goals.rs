//! Looks up goals in the revision that is in force.

use crate::error::{AdminError, did_you_mean};
use crate::state::Admin;
use std::collections::BTreeMap;
use std::sync::Arc;
use trued_db::reconcile::goals;
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, header};
use trued_model::goal::{GoalStatus, Severity};
use trued_model::step::Step;
use trued_revisions::Definitions;

/// Returns the definitions in force, including a file that the caller has just saved and a change
/// that was made through another controller.
pub(crate) async fn fresh_definitions(admin: &Admin) -> Result<Arc<Definitions>, AdminError> {
    sync_files(admin).await;
    Ok(admin.definitions.refresh().await?)
}

/// Waits until `trued up` has processed the files saved in its directories.
pub(crate) async fn sync_files(admin: &Admin) {
    if let Some(watcher) = &admin.file_watcher {
        watcher.sync().await;
    }
}

/// Returns a goal with the values from `policy.toml`.
pub(crate) fn find_goal<'a>(
    definitions: &'a Definitions,
    name: &str,
) -> Result<&'a Arc<Goal>, AdminError> {
    definitions.goals.get(name).ok_or_else(|| {
        if let Some(error) = parse_error(definitions, name) {
            return AdminError::refused(format!("goal {name} cannot run: {error}"))
                .hint("see docs/runbook/GOAL_BROKEN.md");
        }
        let known: Vec<_> = definitions.goals.keys().cloned().collect();
        goal_not_found(name, &known)
    })
}

/// Returns why this binary cannot parse the goal's file, if it cannot.
pub(crate) fn parse_error<'a>(definitions: &'a Definitions, name: &str) -> Option<&'a String> {
    let mut errors = definitions.errors.iter();
    errors.find(|(path, _)| is_file_of(path, name)).map(|(_, error)| error)
}

/// Whether `path` is the goal's file, for any engine.
pub(crate) fn is_file_of(path: &str, goal: &str) -> bool {
    trued_goals::file::stem(path.as_ref()).is_some_and(|(name, _)| name == goal)
}

/// Returns an evaluator that, like a controller's, proposes no move that a placement rule forbids.
pub(crate) fn evaluator(admin: &Admin, definitions: &Definitions) -> GoalEvaluator {
    admin.source.clone().with_placement_rules(definitions.placement_rules())
}

pub(crate) async fn find_goal_status(admin: &Admin, name: &str) -> Result<GoalStatus, AdminError> {
    let mut states = goals::states(&admin.db).await?;
    if let Some(index) = states.iter().position(|status| status.goal == name) {
        return Ok(states.swap_remove(index));
    }
    let known: Vec<_> = states.into_iter().map(|status| status.goal).collect();
    Err(goal_not_found(name, &known))
}

/// Builds the not-found error for a goal name.
pub(crate) fn goal_not_found(name: &str, known: &[String]) -> AdminError {
    let hint = did_you_mean(name, known.iter().map(String::as_str))
        .unwrap_or_else(|| format!("available goals: {}", known.join(", ")));
    AdminError::not_found(format!("goal {name:?} not found")).hint(hint)
}

/// Returns all values of a key in the goal's header.
pub(crate) fn header_values(goal: &Goal, key: &str) -> Vec<String> {
    let lines = header::read(&goal.text).map(|header| header.lines).unwrap_or_default();
    lines.iter().filter(|line| line.key == key).map(|line| line.value.to_owned()).collect()
}

/// Returns the names of the goals whose repair has this step.
pub(crate) fn goals_with_step(admin: &Admin, step: Step) -> Vec<String> {
    let definitions = admin.definitions.current();
    let has_step =
        |name: &str| definitions.repairs.get(name).is_some_and(|repair| repair.step == step);
    let goals = definitions.goals.values();
    goals
        .filter(|goal| goal.repair.as_deref().is_some_and(has_step))
        .map(|goal| goal.name.clone())
        .collect()
}

/// Returns the names of the goals whose findings raise a warning now.
pub(crate) fn warning_goals(admin: &Admin) -> Vec<String> {
    let definitions = admin.definitions.current();
    let now = trued_runtime::clock::now();
    definitions
        .goals
        .values()
        .filter(|goal| goal.warns(now))
        .map(|goal| goal.name.clone())
        .collect()
}

/// Returns the current severity of each goal, by goal name.
pub(crate) fn severities(admin: &Admin) -> BTreeMap<String, Severity> {
    let definitions = admin.definitions.current();
    let now = trued_runtime::clock::now();
    definitions.goals.values().map(|goal| (goal.name.clone(), goal.severity_at(now))).collect()
}
