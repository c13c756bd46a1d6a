//! Operations that list, show, run, check and evaluate goals.

use crate::error::AdminError;
use crate::loaded_goals::{
    evaluator, find_goal, fresh_definitions, goal_not_found, header_values, is_file_of, parse_error,
};
use crate::names;
use crate::reconciliation::goal_status::{goal_summary, origin, slowed_goals};
use crate::state::{Admin, UnappliedEdit};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::mpsc;
use trued_api_types::{
    CheckGoalRequest, CheckGoalResponse, EvaluateGoalsRequest, EvaluateGoalsResponse, GoalDetails,
    GoalList, GoalRun, GoalRunQuery,
};
use trued_db::policy::exceptions;
use trued_db::reconcile::{goals, programs};
use trued_goals::library::{self, CheckedGoal};
use trued_goals::session::GoalEvaluator;
use trued_goals::{Budget, Goal, lint};
use trued_model::exception::Exception;
use trued_model::finding::Violation;
use trued_model::goal::GoalStatus;
use trued_revisions::Definitions;

/// Default number of rows returned by a goal run.
const DEFAULT_ROW_LIMIT: usize = 100;

/// Maximum number of rows returned by a goal run.
const MAX_ROW_LIMIT: usize = 10_000;

/// Batches of violations that a goal run buffers.
const BUFFERED_BATCHES: usize = 4;

/// Lists all goals with their states.
pub async fn list(admin: &Admin) -> Result<GoalList, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    let exceptions = exceptions::all(&admin.db).await?;
    let states = goals::states(&admin.db).await?;
    let slowed = slowed_goals(admin, &states);
    let mut goals: Vec<_> =
        states.into_iter().map(|status| goal_details(status, &definitions, &exceptions)).collect();
    let empty = goals::without_subjects(&admin.db).await?;
    for goal in &mut goals {
        goal.row.no_subjects = empty.contains(&goal.row.name);
        goal.row.slowed_to_ms = slowed.get(&goal.row.name).copied();
        // Only `show` returns the contents of the file.
        goal.sql = None;
        goal.text = None;
        goal.params.clear();
    }
    Ok(GoalList { goals })
}

/// Returns one goal with its query.
pub async fn show(admin: &Admin, name: String) -> Result<GoalDetails, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    let mut states = goals::states(&admin.db).await?;
    let Some(index) = states.iter().position(|status| status.goal == name) else {
        return Err(unknown_goal(admin, &name, &states));
    };
    let exceptions = exceptions::all(&admin.db).await?;
    let slowed = slowed_goals(admin, &states);
    let mut found = goal_details(states.swap_remove(index), &definitions, &exceptions);
    found.row.slowed_to_ms = slowed.get(&name).copied();
    found.settings = definitions.policy.of_goal(&name);
    if definitions.goals.get(&name).is_some_and(|goal| goal.schedule.is_none()) {
        found.default_schedule = admin.default_schedule.as_ref().map(ToString::to_string);
    }
    if let Some(goal) = definitions.goals.get(&name) {
        found.derived = goal.derived_values(definitions.repair_of(goal).map(|repair| repair.step));
        found.derived.extend(found.default_schedule.clone().map(|cron| ("schedule".into(), cron)));
        if goal.budget == Budget::Default {
            let harmless = programs::harmless(&admin.db).await?;
            let per_day = definitions.budget_of(&name, &harmless).and_then(|budget| budget.per_day);
            found.derived.extend(per_day.map(|count| ("budget".into(), count.to_string())));
        }
        found.derived.retain(|key, _| !found.settings.contains_key(key));
    }
    Ok(found)
}

/// Builds the error for a goal that is not in force. Someone who has just saved its file needs to
/// know why that was not applied.
fn unknown_goal(admin: &Admin, name: &str, states: &[GoalStatus]) -> AdminError {
    let known: Vec<_> = states.iter().map(|status| status.goal.clone()).collect();
    let problem = goal_not_found(name, &known);
    match admin.unapplied_edit().filter(|edit| concerns(edit, name)) {
        Some(edit) => problem.hint(format!("its file was not applied: {edit}")),
        None => problem,
    }
}

fn concerns(edit: &UnappliedEdit, goal: &str) -> bool {
    edit.paths.iter().any(|path| is_file_of(path, goal))
}

fn goal_details(
    mut status: GoalStatus,
    definitions: &Definitions,
    exceptions: &[Exception],
) -> GoalDetails {
    let goal = definitions.goals.get(&status.goal).map(Arc::as_ref);
    if let Some(error) = parse_error(definitions, &status.goal) {
        status.error = Some(error.clone());
    }
    GoalDetails {
        failures: status.failures,
        finished_at: status.finished_at,
        summary: goal.map(Goal::rendered_summary),
        subject: goal.map(|goal| goal.subject.to_string()),
        repair: goal.and_then(|goal| goal.repair.clone()),
        schedule: goal.and_then(|goal| goal.schedule.as_ref()).map(ToString::to_string),
        default_schedule: None,
        window: goal.and_then(|goal| goal.window.as_ref()).map(ToString::to_string),
        timeout_ms: goal.map(|goal| goal.timeout.into()),
        origin: origin(&definitions.files, &status.goal),
        path: goal.map(|goal| goal.path.display().to_string()),
        derived: std::collections::BTreeMap::new(),
        params: goal.map(|goal| header_values(goal, "param")).unwrap_or_default(),
        sql: goal.map(|goal| goal.sql.clone()),
        text: goal.map(|goal| goal.text.to_string()),
        settings: std::collections::BTreeMap::new(),
        row: goal_summary(status, exceptions, goal, &definitions.files),
    }
}

/// Parses a goal file and prepares its query on the live database.
///
/// An error in the file is part of the response, not a failure.
pub async fn check(
    admin: &Admin,
    request: CheckGoalRequest,
) -> Result<CheckGoalResponse, AdminError> {
    // PostgreSQL evaluates constant expressions while it plans, so even a check can be costly.
    let _slot = admin.review_slots.for_plan().await?;
    let definitions = fresh_definitions(admin).await?;
    let (mut data, errors) = trued_revisions::data_tables(&request.data);
    if let Some(error) = errors.into_values().next() {
        return Ok(check_response(&admin.source, Err(error)));
    }
    for (name, table) in &definitions.data {
        data.entry(name.clone()).or_insert_with(|| Arc::clone(table));
    }
    let evaluator = admin.source.clone().with_data(data);
    let repairs = definitions.repairs.subjects();
    match library::check(Path::new(&request.path), &request.text, &evaluator, &repairs).await {
        Err(problem) if !problem.is_definition_error => Err(problem.into()),
        checked => Ok(check_response(&evaluator, checked.map_err(|problem| problem.message))),
    }
}

/// Triggers an immediate evaluation. Evaluations that start after the returned timestamp satisfy
/// the request.
pub async fn evaluate(
    admin: &Admin,
    request: EvaluateGoalsRequest,
) -> Result<EvaluateGoalsResponse, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    let states = goals::states(&admin.db).await?;
    let known: Vec<_> = states.iter().map(|status| status.goal.clone()).collect();
    for name in &request.goals {
        if !known.contains(name) {
            return Err(unknown_goal(admin, name, &states));
        }
        // A goal that cannot be parsed is never evaluated, so the caller would wait in vain.
        find_goal(&definitions, name)?;
    }

    let unapplied = admin.unapplied_edit().filter(|edit| {
        request.goals.is_empty() || request.goals.iter().any(|name| concerns(edit, name))
    });
    let goals = if request.goals.is_empty() { known } else { request.goals };
    // Read the time first, so that the triggered evaluations start after it.
    let at = admin.db.now().await?;
    for goal in &goals {
        admin.trigger.evaluate(Some(goal));
    }
    Ok(EvaluateGoalsResponse { at, goals, unapplied: unapplied.map(|edit| edit.to_string()) })
}

/// Returns the goal's current violations without storing them.
pub async fn run(admin: &Admin, name: String, query: GoalRunQuery) -> Result<GoalRun, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    if !definitions.goals.contains_key(&name) && parse_error(&definitions, &name).is_none() {
        return Err(unknown_goal(admin, &name, &goals::states(&admin.db).await?));
    }
    let goal = find_goal(&definitions, &name)?;
    let limit = query.limit.unwrap_or(DEFAULT_ROW_LIMIT).min(MAX_ROW_LIMIT);

    let (sender, receiver) = mpsc::channel(BUFFERED_BATCHES);
    let evaluator = evaluator(admin, &definitions);
    let (evaluated, rows) =
        tokio::join!(evaluator.evaluate(goal, sender), collect_first(receiver, limit));
    let evaluated = evaluated?;

    let names = names::resolve(admin, rows.iter().map(|row| &row.subject)).await?;
    let warnings = lint::correctness_warnings(goal, admin.source.engine());
    let settings = definitions.policy.of_goal(&name);
    Ok(GoalRun {
        goal: name,
        now: evaluated.now,
        rows,
        names,
        total: evaluated.rows,
        more: evaluated.truncated,
        warnings,
        settings,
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
