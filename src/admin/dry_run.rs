//! Read-only operations for working on goals: diff an edit, explain the query, list past
//! evaluations.

use super::error::AdminError;
use super::goals::{
    checked_goal, entry, evaluator, goal_not_found, other_version_of, running, running_version,
};
use super::history::HistoryQuery;
use super::names;
use super::overrides;
use super::pagination::truncate_page;
use super::state::Admin;
use std::collections::BTreeMap;
use trued_api_types::{CheckGoalResponse, DiffGoalRequest, GoalDiff, GoalHistory, GoalPlan};
use trued_db::{circuit_breakers, goals, pauses, repositories};
use trued_goals::Goal;
use trued_goals::dry_run::{self, ResultDiff, check_response};
use trued_goals::lint;
use trued_model::attempt::Step;
use trued_model::circuit_breaker;
use trued_model::finding::{DUPLICATE_SUBJECT_HINT, Deferral, Subject};
use trued_model::goal::{GoalMode, GoalStatus};
use trued_model::id::RepositoryId;

/// Default number of rows for each kind of difference.
const DEFAULT_ROW_LIMIT: usize = 20;

/// Maximum number of rows for each kind of difference.
const MAX_ROW_LIMIT: usize = 10_000;

/// Number of repository sizes read per query.
const LOOKUP_BATCH_SIZE: usize = 5_000;

/// Compares an edited goal file with the running version. Changes nothing.
///
/// # Errors
/// Fails if the edited query fails or the database is unreachable. Errors in the file are returned
/// in the response.
pub async fn diff(admin: &Admin, request: DiffGoalRequest) -> Result<GoalDiff, AdminError> {
    let path = std::path::Path::new(&request.path);
    let checked = match checked_goal(admin, path, &request.text).await? {
        Ok(checked) => checked,
        Err(problem) => {
            let name =
                trued_goals::file::stem(path).map_or_else(String::new, |(name, _)| name.to_owned());
            return Ok(empty_diff(name, check_response(&admin.source, Err(problem))));
        }
    };
    let overrides = overrides::load_overrides(&admin.db, &admin.config_overrides).await?;
    let (edited, _) = trued_goals::overrides::apply_overrides(&checked.goal, &overrides);
    let running = running_version(admin, &edited.name).await?;
    let same_text = running.as_ref().is_some_and(|running| running.digest == edited.digest);
    let limit = request.limit.unwrap_or(DEFAULT_ROW_LIMIT).min(MAX_ROW_LIMIT);
    let evaluator = evaluator(admin).await?;
    let difference = dry_run::compare(&evaluator, running.as_deref(), &edited, limit).await;
    let difference = difference.map_err(|problem| AdminError::failed(problem.message))?;
    if let Some(subject) = &difference.duplicate {
        return Err(duplicate_subject_error(admin, &edited, subject).await?);
    }
    let checked = check_response(&admin.source, Ok(checked));
    let names = names::resolve(admin, difference.rows.iter().map(|row| &row.subject)).await?;
    let response = build_diff(admin, &edited, difference, checked).await?;
    Ok(GoalDiff { same_text, names, ..response })
}

/// Builds the error for an edit that returns the same subject twice.
async fn duplicate_subject_error(
    admin: &Admin,
    edited: &Goal,
    subject: &Subject,
) -> Result<AdminError, AdminError> {
    let names = names::resolve(admin, std::iter::once(subject)).await?;
    let subject_id = subject.to_string();
    let name = names.get(&subject_id).unwrap_or(&subject_id);
    let path = edited.path.display();
    Ok(AdminError::failed(format!(
        "{path}: {name} is returned twice: an evaluation would fail; {DUPLICATE_SUBJECT_HINT}"
    )))
}

fn empty_diff(goal: String, checked: CheckGoalResponse) -> GoalDiff {
    GoalDiff {
        goal,
        checked,
        now: 0,
        before: None,
        unfinished: None,
        same_text: false,
        after: 0,
        added: 0,
        removed: 0,
        changed: 0,
        more: false,
        rows: Vec::new(),
        names: BTreeMap::new(),
        repair: None,
        attempts: 0,
        bytes: 0,
        held: Vec::new(),
    }
}

/// Builds the response, with an estimate of the repair work that the edit would start.
async fn build_diff(
    admin: &Admin,
    edited: &Goal,
    difference: ResultDiff,
    checked: CheckGoalResponse,
) -> Result<GoalDiff, AdminError> {
    let repair = edited.repair.clone().filter(|_| edited.mode == GoalMode::Repair);
    let (mut attempts, mut bytes) = (0, 0);
    if let Some(name) = &repair {
        attempts = difference.repositories.len() as u64 + difference.others;
        let reads_only = admin
            .limits
            .repairs
            .snapshot()
            .get(name)
            .is_some_and(trued_planner::Repair::is_preemptible);
        if !reads_only {
            bytes = bytes_to_transfer(admin, &difference).await?;
        }
    }
    let hold_reasons =
        if repair.is_some() { hold_reasons(admin, edited, &difference).await? } else { Vec::new() };
    Ok(GoalDiff {
        now: difference.now,
        before: difference.before,
        unfinished: difference.active_error,
        after: difference.after,
        added: difference.added,
        removed: difference.removed,
        changed: difference.changed,
        more: difference.truncated,
        rows: difference.rows,
        repair,
        attempts,
        bytes,
        held: hold_reasons,
        ..empty_diff(edited.name.clone(), checked)
    })
}

/// Sums the size of one replica of each repository that would get an attempt.
async fn bytes_to_transfer(admin: &Admin, difference: &ResultDiff) -> Result<i64, AdminError> {
    let mut sum: i64 =
        difference.repositories.values().flatten().fold(0, |sum, bytes| sum.saturating_add(*bytes));
    let unsized_ids =
        difference.repositories.iter().filter(|(_, bytes)| bytes.is_none()).map(|(id, _)| *id);
    let unsized_ids: Vec<RepositoryId> = unsized_ids.collect();
    for ids in unsized_ids.chunks(LOOKUP_BATCH_SIZE) {
        let rows = repositories::by_ids(&admin.db, ids).await?;
        sum = rows.iter().fold(sum, |sum, row| sum.saturating_add(row.bytes));
    }
    Ok(sum)
}

/// Lists the reasons why the edited goal's repairs would not start immediately.
async fn hold_reasons(
    admin: &Admin,
    edited: &Goal,
    difference: &ResultDiff,
) -> Result<Vec<String>, AdminError> {
    let mut hold_reasons = Vec::new();
    let pause = overrides::find_pause(&pauses::all(&admin.db).await?, &edited.name, Some(edited));
    if let Some(pause) = pause.filter(|pause| !pause.no_effect) {
        let paused = Deferral::Paused { by: pause.by, until: pause.until, reason: pause.reason };
        hold_reasons.push(paused.to_string());
    }
    hold_reasons.extend(tripped_breakers(admin, edited, difference).await?);
    if edited.min_consecutive > 1 {
        hold_reasons.push(format!(
            "a subject must first be returned by {} consecutive evaluations",
            edited.min_consecutive
        ));
    }
    Ok(hold_reasons)
}

/// Describes the circuit breakers that would block the edit. Only a real evaluation determines
/// which findings are explained, so the message names the possible explanations.
async fn tripped_breakers(
    admin: &Admin,
    edited: &Goal,
    difference: &ResultDiff,
) -> Result<Vec<String>, AdminError> {
    if edited.last_replicas {
        return Ok(Vec::new()); // exempt from circuit breakers
    }
    let repairs = admin.limits.repairs.snapshot();
    let step = edited.repair.as_ref().and_then(|name| repairs.get(name)).map(|repair| repair.step);
    let findings = i64::try_from(difference.after).unwrap_or(i64::MAX);
    // Each entry has a breaker's name, the findings that it counts, its limit and its exceptions.
    let mut thresholds = Vec::new();
    if let Some(threshold) = edited.circuit_breaker.limit_for(step) {
        let population =
            match (difference.population, circuit_breaker::population_counter(edited.subject)) {
                (Some(population), _) => population,
                (None, Some(counter)) => {
                    circuit_breakers::counter_value(&admin.db, counter).await?
                }
                (None, None) => 0,
            };
        let explanation = "a lost or evacuating fileserver";
        thresholds.push((
            circuit_breaker::name_for_goal(&edited.name),
            findings,
            threshold.max_findings(population),
            Some(explanation),
        ));
    }
    if step == Some(Step::Remove) {
        let max_findings = circuit_breaker::max_removals(
            circuit_breakers::counter_value(&admin.db, "replicas").await?,
        );
        thresholds.push((
            circuit_breaker::name_for_removals(&edited.name),
            findings,
            max_findings,
            Some("an evacuation or a removed repository"),
        ));
    }
    if step == Some(Step::SetReplication) {
        let total = circuit_breakers::counter_value(&admin.db, "repositories").await?;
        thresholds.push((
            circuit_breaker::name_for_removals(&edited.name),
            count_lowered(admin, &difference.desired_replicas).await?,
            circuit_breaker::max_lowered(total),
            None,
        ));
    }
    let known = circuit_breakers::all(&admin.db).await?;
    // An approval applies only to the goal text it was given for.
    let states = goals::states(&admin.db).await?;
    let evaluated_digest = states
        .iter()
        .find(|item| item.goal == edited.name)
        .and_then(|item| item.completed_digest.as_ref());
    let is_edit = evaluated_digest.is_some_and(|digest| *digest != edited.digest);
    let messages =
        thresholds.into_iter().filter_map(|(name, findings, max_findings, explanation)| {
            let before = known.iter().find(|item| item.name == name);
            let until = if findings > max_findings {
                let is_approved = !is_edit && before.is_some_and(|item| item.approved_at.is_some());
                let detail = explanation.map_or_else(
                    || format!("because it lowers more than {max_findings} replication factors"),
                    |explanation| format!("unless {explanation} explains all but {max_findings}"),
                );
                let until = format!("until an operator approves, {detail}");
                Some(until).filter(|_| !is_approved)
            } else {
                let until = format!(
                    "until {} consecutive evaluations are below its threshold",
                    circuit_breaker::RESET_AFTER_EVALUATIONS
                );
                Some(until).filter(|_| before.is_some_and(|item| item.tripped))
            };
            until.map(|until| format!("held by circuit breaker {name}, {until}"))
        });
    Ok(messages.collect())
}

/// Counts the repositories whose replication factor is above the desired one.
async fn count_lowered(
    admin: &Admin,
    desired: &BTreeMap<RepositoryId, u32>,
) -> Result<i64, AdminError> {
    let mut lowered = 0;
    for ids in desired.keys().copied().collect::<Vec<_>>().chunks(LOOKUP_BATCH_SIZE) {
        for row in repositories::by_ids(&admin.db, ids).await? {
            lowered +=
                i64::from(desired.get(&row.id).is_some_and(|to| *to < row.replication_factor));
        }
    }
    Ok(lowered)
}

/// Returns the plan of a goal's query.
///
/// # Errors
/// Fails if the goal does not exist, or on a database error.
pub async fn explain(admin: &Admin, name: String) -> Result<GoalPlan, AdminError> {
    let entry = entry(admin, &name).await?;
    let goal = running(&entry)?;
    let plan =
        admin.source.plan(goal).await.map_err(|problem| AdminError::failed(problem.message))?;
    // Report exactly the warnings that checking the file would.
    let (warnings, ignored) = lint::lint_plan(goal, admin.source.engine_of(&goal.text), &plan);
    let (engine, other_version) =
        (admin.source.engine().as_str().to_owned(), other_version_of(admin, &entry).await?);
    Ok(GoalPlan { goal: name, engine, plan, warnings, ignored, other_version })
}

/// Lists a goal's evaluations, newest first.
///
/// # Errors
/// Fails if the goal does not exist, or on a database error.
pub async fn history(
    admin: &Admin,
    name: String,
    query: HistoryQuery,
) -> Result<GoalHistory, AdminError> {
    let limit = query.limit();
    let (evaluations, more) = truncate_page(
        goals::evaluation_history(&admin.db, &name, query.before(), limit + 1).await?,
        limit,
    );
    let next = evaluations.last().filter(|_| more).map(|row| row.id);
    let mut note = None;
    if evaluations.is_empty() {
        let states = goals::states(&admin.db).await?;
        let Some(goal) = states.iter().find(|item| item.goal == name) else {
            let known: Vec<_> = states.into_iter().map(|item| item.goal).collect();
            return Err(goal_not_found(admin, &name, &known).await);
        };
        note = Some(explain_empty_history(goal));
    }
    Ok(GoalHistory { goal: name, now: admin.db.now().await?, evaluations, next, note })
}

/// Explains why a goal has no evaluations, because an empty list would suggest that nothing is
/// wrong.
fn explain_empty_history(status: &GoalStatus) -> String {
    let name = &status.goal;
    match (&status.file_error, status.evaluated_at) {
        (_, Some(_)) => format!("goal {name} has no retained evaluations"),
        (Some(error), None) if status.digest.is_none() => {
            format!(
                "goal {name} was never evaluated because its file is invalid: {error} (trued goal \
                 show {name})"
            )
        }
        _ => format!("goal {name} has not been evaluated yet; run trued goal evaluate {name}"),
    }
}
