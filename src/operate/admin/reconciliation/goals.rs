//! Operations that list, show, run, check and evaluate goals.
//!
//! A goal that still runs after its file was deleted is shown from its text in the database.

use crate::error::AdminError;
use crate::names;
use crate::reconciliation::goal_status::{
    goal_summary, other_version, other_version_of, with_file_errors,
};
use crate::reconciliation::loaded_goals::{
    evaluator, find_goal, find_running, goal_entries, goal_not_found, header_values, running,
};
use crate::reconciliation::overrides;
use crate::state::Admin;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use trued_api_types::{
    CheckGoalRequest, CheckGoalResponse, EvaluateGoalsRequest, EvaluateGoalsResponse, GoalDetails,
    GoalList, GoalRun, GoalRunQuery,
};
use trued_db::goals;
use trued_db::pauses::{self, Pause};
use trued_goals::library::{self, CheckedGoal, GoalEntry};
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, lint};
use trued_model::finding::Violation;
use trued_model::goal::GoalStatus;

/// Default number of rows returned by a goal run.
const DEFAULT_ROW_LIMIT: usize = 100;

/// Maximum number of rows returned by a goal run.
const MAX_ROW_LIMIT: usize = 10_000;

/// Batches of violations that a goal run buffers.
const BUFFERED_BATCHES: usize = 4;

/// Maximum time an evaluation request waits for controllers to load a goal file.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(8);
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Lists all goals with their states.
pub async fn list(admin: &Admin) -> Result<GoalList, AdminError> {
    let mut goals = load_goals(admin).await?;
    // Only `show` returns the contents of the file.
    for goal in &mut goals {
        goal.sql = None;
        goal.text = None;
        goal.population = None;
        goal.params.clear();
    }
    Ok(GoalList { goals })
}

/// Returns one goal with its query.
pub async fn show(admin: &Admin, name: String) -> Result<GoalDetails, AdminError> {
    let goals = load_goals(admin).await?;
    let known: Vec<_> = goals.iter().map(|goal| goal.row.name.clone()).collect();
    let Some(mut found) = goals.into_iter().find(|goal| goal.row.name == name) else {
        return Err(goal_not_found(admin, &name, &known).await);
    };
    let entries = admin.goal_files.entries();
    let goal = find_running(&entries, &name);
    found.settings = overrides::override_details(admin, goal, &name).await?;
    if goal.is_some_and(|goal| goal.schedule.is_none()) {
        found.default_schedule = admin.default_schedule.as_ref().map(ToString::to_string);
    }
    Ok(found)
}

async fn load_goals(admin: &Admin) -> Result<Vec<GoalDetails>, AdminError> {
    let mut entries = goal_entries(admin).await?;
    let states = with_file_errors(goals::states(&admin.db).await?, &entries);
    let deleted_entries = deleted_goals(admin, &states, &entries).await?;
    entries.extend(deleted_entries);
    let pauses = pauses::all(&admin.db).await?;
    let details = states.into_iter().map(|status| {
        let entry = entries.iter().find(|entry| entry.name == status.goal);
        goal_details(status, entry, &pauses)
    });
    Ok(details.collect())
}

fn goal_details(status: GoalStatus, entry: Option<&GoalEntry>, pauses: &[Pause]) -> GoalDetails {
    let goal = entry.and_then(|entry| entry.running.as_deref());
    GoalDetails {
        failures: status.failures,
        finished_at: status.finished_at,
        summary: goal.map(Goal::rendered_summary),
        subject: goal.map(|goal| goal.subject.to_string()),
        repair: goal.and_then(|goal| goal.repair.clone()),
        severity: goal.map(|goal| goal.severity),
        schedule: goal.and_then(|goal| goal.schedule.as_ref()).map(ToString::to_string),
        default_schedule: None,
        timeout_ms: goal.map(|goal| goal.timeout.into()),
        path: goal
            .map(|goal| goal.path.display().to_string())
            .or_else(|| path_from_error(status.file_error.as_deref()?).map(str::to_owned)),
        population: goal.and_then(|goal| header_values(goal, "population").pop()),
        params: goal.map(|goal| header_values(goal, "param")).unwrap_or_default(),
        sql: goal.map(|goal| goal.sql.clone()),
        text: goal.map(|goal| goal.text.to_string()),
        settings: Vec::new(),
        other_version: entry.and_then(|entry| other_version(&status, entry)),
        row: goal_summary(status, pauses, goal),
    }
}

/// Parses a goal file and prepares its query on the live database.
///
/// An error in the file is part of the response, not a failure.
pub async fn check(
    admin: &Admin,
    request: CheckGoalRequest,
) -> Result<CheckGoalResponse, AdminError> {
    let path = Path::new(&request.path);
    Ok(check_response(&admin.source, checked_goal(admin, path, &request.text).await?))
}

/// Checks a goal file. The inner result is the checked goal or the error in the file.
pub async fn checked_goal(
    admin: &Admin,
    path: &Path,
    text: &str,
) -> Result<Result<CheckedGoal, String>, AdminError> {
    let repairs = admin.limits.repairs.snapshot().subjects();
    match library::check(path, text, &admin.source, &repairs).await {
        Ok(checked_goal) => Ok(Ok(checked_goal)),
        Err(problem) if problem.is_definition_error => Ok(Err(problem.message)),
        Err(problem) => Err(AdminError::failed(problem.message)),
    }
}

/// Triggers an immediate evaluation. Evaluations that start after the returned timestamp satisfy
/// the request.
pub async fn evaluate(
    admin: &Admin,
    request: EvaluateGoalsRequest,
) -> Result<EvaluateGoalsResponse, AdminError> {
    wait_for_reload(admin, &request.goals).await?;
    let known: Vec<_> =
        goals::states(&admin.db).await?.into_iter().map(|status| status.goal).collect();
    if let Some(unknown) = request.goals.iter().find(|name| !known.contains(name)) {
        return Err(goal_not_found(admin, unknown, &known).await);
    }

    let goals = if request.goals.is_empty() { known } else { request.goals };
    // Read the time first, so that the triggered evaluations start after it.
    let at = admin.db.now().await?;
    for goal in &goals {
        admin.trigger.evaluate(Some(goal));
    }
    Ok(EvaluateGoalsResponse { at, goals })
}

/// Waits until controllers have loaded the goal files that this process has, since the caller often
/// has just saved one. Controllers poll every few seconds. The wait is limited because files on
/// other machines may never match.
async fn wait_for_reload(admin: &Admin, names: &[String]) -> Result<(), AdminError> {
    admin.goal_files.reload().await;
    let mut entries = admin.goal_files.entries();
    entries
        .retain(|entry| entry.error.is_none() && (names.is_empty() || names.contains(&entry.name)));

    let started = Instant::now();
    while started.elapsed() < RELOAD_TIMEOUT {
        let states = goals::states(&admin.db).await?;
        let is_loaded = |entry: &GoalEntry| {
            let known = states.iter().find(|status| status.goal == entry.name);
            let digest = entry.running.as_ref().map(|goal| &goal.digest);
            known.is_some_and(|known| {
                digest == known.digest.as_ref() || digest == known.rolled_back_digest.as_ref()
            })
        };
        if entries.iter().all(is_loaded) {
            break;
        }
        tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the goal's current violations without storing them.
pub async fn run(admin: &Admin, name: String, query: GoalRunQuery) -> Result<GoalRun, AdminError> {
    let entry = find_goal(admin, &name).await?;
    let goal = running(&entry)?;
    let limit = query.limit.unwrap_or(DEFAULT_ROW_LIMIT).min(MAX_ROW_LIMIT);

    let (sender, receiver) = mpsc::channel(BUFFERED_BATCHES);
    let evaluator = evaluator(admin).await?;
    let (evaluated, rows) =
        tokio::join!(evaluator.evaluate(goal, sender), collect_first(receiver, limit));
    let evaluated = evaluated.map_err(|problem| AdminError::failed(problem.message))?;

    let names = names::resolve(admin, rows.iter().map(|row| &row.subject)).await?;
    let other_version = other_version_of(admin, &entry).await?;
    let warnings = lint::correctness_warnings(goal, admin.source.engine());
    let settings = overrides::override_details(admin, Some(goal), &name).await?;
    Ok(GoalRun {
        goal: name,
        now: evaluated.now,
        rows,
        names,
        total: evaluated.rows,
        more: evaluated.truncated,
        warnings,
        settings,
        other_version,
    })
}

/// Keeps the first `limit` rows and drains the rest so that all rows are counted.
async fn collect_first(
    mut batches: mpsc::Receiver<Vec<Violation>>,
    limit: usize,
) -> Vec<Violation> {
    let mut rows = Vec::new();
    while let Some(batch) = batches.recv().await {
        let remaining = limit - rows.len();
        rows.extend(batch.into_iter().take(remaining));
    }
    rows
}

/// Returns goals that the database lists as running but that are missing from `entries`.
/// Controllers drop a goal slightly later than this process does.
async fn deleted_goals(
    admin: &Admin,
    states: &[GoalStatus],
    entries: &[GoalEntry],
) -> Result<Vec<GoalEntry>, AdminError> {
    let running = states.iter().filter(|status| status.digest.is_some());
    let deleted: Vec<_> =
        running.filter(|status| entries.iter().all(|entry| entry.name != status.goal)).collect();
    if deleted.is_empty() {
        return Ok(Vec::new());
    }

    let names = deleted.iter().map(|status| status.goal.clone()).collect();
    let texts = goals::definitions(&admin.db, names).await?;
    let entry = |status: &GoalStatus| {
        let file = status.file_error.as_deref().and_then(path_from_error).map(str::to_owned);
        let file = file.unwrap_or_else(|| format!("{}.sql", status.goal));
        let text = texts.get(&status.goal)?;
        let goal = Goal::parse(Path::new(&file), text, admin.source.engine()).ok()?;
        Some(GoalEntry {
            name: status.goal.clone(),
            running: Some(Arc::new(goal)),
            ..GoalEntry::default()
        })
    };
    Ok(deleted.into_iter().filter_map(entry).collect())
}

/// Extracts the file path at the start of an error message.
fn path_from_error(error: &str) -> Option<&str> {
    let end = error.find(".sql:")? + ".sql".len();
    error.get(..end)
}

/// Builds the API response from the error in a goal's file, or from the checked goal and its lint
/// warnings.
pub fn check_response(
    evaluator: &GoalEvaluator,
    result: Result<CheckedGoal, String>,
) -> CheckGoalResponse {
    let engine = evaluator.engine().as_str().to_owned();
    match result {
        Ok(CheckedGoal { goal, plan }) => {
            let warnings = lint::lint(&goal, evaluator.engine(), Some(&plan));
            CheckGoalResponse { problem: None, warnings, cost: plan.cost, engine }
        }
        Err(problem) => {
            CheckGoalResponse { problem: Some(problem), engine, ..CheckGoalResponse::default() }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_path_from_error() {
        assert_eq!(path_from_error("goals/x.sql:7:12: no such column"), Some("goals/x.sql"));
        assert_eq!(path_from_error("cannot run goal queries"), None);
    }
}
