//! Read-only operations for working on goals: diff an edit, explain the query, list past
//! evaluations.

use crate::error::AdminError;
use crate::names;
use crate::pagination::truncate_page;
use crate::reconciliation::goal_status::{find_pause, other_version_of};
use crate::reconciliation::goals::{check_response, checked_goal};
use crate::reconciliation::loaded_goals::{
    evaluator, find_goal, goal_not_found, load_overrides, running, running_version,
};
use crate::state::Admin;
use std::collections::BTreeMap;
use trued_api_types::{
    CheckGoalResponse, DiffGoalRequest, GoalDiff, GoalHistory, GoalPlan, HistoryQuery,
};
use trued_db::{circuit_breakers, goals, pauses, repositories};
use trued_goals::dry_run::{self, ResultDiff};
use trued_goals::{Goal, lint};
use trued_model::circuit_breaker;
use trued_model::finding::{DUPLICATE_SUBJECT_HINT, Deferral, Subject};
use trued_model::goal::{GoalMode, GoalStatus};
use trued_model::id::RepositoryId;
use trued_model::step::Step;
use trued_model::{ByteSize, Timestamp};
use trued_planner::Repair;

/// Default number of rows for each kind of difference.
const DEFAULT_ROW_LIMIT: usize = 20;

/// Maximum number of rows for each kind of difference.
const MAX_ROW_LIMIT: usize = 10_000;

/// Number of repository sizes read per query.
const LOOKUP_BATCH_SIZE: usize = 5_000;

/// Compares an edited goal file with the running version. Changes nothing.
///
/// An error in the file is part of the response, but a query that fails when it runs is a failure.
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

    let overrides = load_overrides(&admin.db, &admin.config_overrides).await?;
    let edited = trued_goals::overrides::apply_overrides(&checked.goal, &overrides).goal;
    let running = running_version(admin, &edited.name).await?;
    let same_text = running.as_ref().is_some_and(|running| running.digest == edited.digest);

    let limit = request.limit.unwrap_or(DEFAULT_ROW_LIMIT).min(MAX_ROW_LIMIT);
    let evaluator = evaluator(admin).await?;
    let difference = dry_run::compare(&evaluator, running.as_deref(), &edited, limit).await;
    let difference = difference.map_err(|problem| AdminError::failed(problem.message))?;
    if let Some(subject) = &difference.duplicate {
        return Err(duplicate_subject_error(admin, &edited, subject).await?);
    }

    let check = check_response(&admin.source, Ok(checked));
    let names = names::resolve(admin, difference.rows.iter().map(|row| &row.subject)).await?;
    let response = build_diff(admin, &edited, difference, check).await?;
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
        now: Timestamp::EPOCH,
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
        bytes: ByteSize::ZERO,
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
    let mut attempts = 0;
    let mut bytes = ByteSize::ZERO;
    if let Some(name) = &repair {
        attempts = difference.repositories.len() as u64 + difference.others;
        let repairs = admin.limits.repairs.snapshot();
        let reads_only = repairs.get(name).is_some_and(Repair::is_preemptible);
        if !reads_only {
            bytes = bytes_to_transfer(admin, &difference).await?;
        }
    }
    let held =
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
        held,
        ..empty_diff(edited.name.clone(), checked)
    })
}

/// Sums the size of one replica of each repository that would get an attempt.
async fn bytes_to_transfer(admin: &Admin, difference: &ResultDiff) -> Result<ByteSize, AdminError> {
    let mut sum: ByteSize = difference.repositories.values().flatten().copied().sum();
    let unsized_ids =
        difference.repositories.iter().filter(|(_, bytes)| bytes.is_none()).map(|(id, _)| *id);
    let unsized_ids: Vec<RepositoryId> = unsized_ids.collect();
    for ids in unsized_ids.chunks(LOOKUP_BATCH_SIZE) {
        let rows = repositories::by_ids(&admin.db, ids).await?;
        sum += rows.iter().map(|row| row.bytes).sum();
    }
    Ok(sum)
}

/// Lists the reasons why the edited goal's repairs would not start immediately.
async fn hold_reasons(
    admin: &Admin,
    edited: &Goal,
    difference: &ResultDiff,
) -> Result<Vec<String>, AdminError> {
    let mut reasons = Vec::new();
    let pause = find_pause(&pauses::all(&admin.db).await?, &edited.name, Some(edited));
    if let Some(pause) = pause.filter(|pause| !pause.no_effect) {
        let paused = Deferral::Paused { by: pause.by, until: pause.until, reason: pause.reason };
        reasons.push(paused.to_string());
    }
    reasons.extend(tripped_breakers(admin, edited, difference).await?);
    if edited.min_consecutive > 1 {
        reasons.push(format!(
            "a subject must first be returned by {} consecutive evaluations",
            edited.min_consecutive
        ));
    }
    Ok(reasons)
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

    let thresholds = breaker_thresholds(admin, edited, difference).await?;
    let breakers = circuit_breakers::all(&admin.db).await?;
    // An approval applies only to the goal text it was given for.
    let states = goals::states(&admin.db).await?;
    let stored = states.iter().find(|status| status.goal == edited.name);
    let evaluated_digest = stored.and_then(|status| status.completed_digest.as_ref());
    let is_edit = evaluated_digest.is_some_and(|digest| *digest != edited.digest);

    let mut messages = Vec::new();
    for BreakerThreshold { name, findings, max_findings, explanation } in thresholds {
        let breaker = breakers.iter().find(|breaker| breaker.name == name);
        if findings > max_findings {
            if !is_edit && breaker.is_some_and(|breaker| breaker.approved_at.is_some()) {
                continue;
            }
            let detail = match explanation {
                Some(explanation) => {
                    format!("unless {explanation} explains all but {max_findings}")
                }
                None => format!("because it lowers more than {max_findings} replication factors"),
            };
            messages.push(format!(
                "held by circuit breaker {name}, until an operator approves, {detail}"
            ));
        } else if breaker.is_some_and(|breaker| breaker.tripped) {
            messages.push(format!(
                "held by circuit breaker {name}, until {} consecutive evaluations are below its \
                 threshold",
                circuit_breaker::RESET_AFTER_EVALUATIONS
            ));
        }
    }
    Ok(messages)
}

/// A circuit breaker that applies to an edited goal.
struct BreakerThreshold {
    name: String,
    /// The findings that the breaker would count if none were explained.
    findings: i64,
    max_findings: i64,
    /// What exempts a finding from the count, if anything does.
    explanation: Option<&'static str>,
}

async fn breaker_thresholds(
    admin: &Admin,
    edited: &Goal,
    difference: &ResultDiff,
) -> Result<Vec<BreakerThreshold>, AdminError> {
    let db = &admin.db;
    let repairs = admin.limits.repairs.snapshot();
    let step = edited.repair.as_ref().and_then(|name| repairs.get(name)).map(|repair| repair.step);
    let findings = i64::try_from(difference.after).unwrap_or(i64::MAX);

    let mut thresholds = Vec::new();
    if let Some(limit) = edited.circuit_breaker.limit_for(step) {
        let population =
            match (difference.population, circuit_breaker::population_counter(edited.subject)) {
                (Some(population), _) => population,
                (None, Some(counter)) => circuit_breakers::counter_value(db, counter).await?,
                (None, None) => 0,
            };
        thresholds.push(BreakerThreshold {
            name: circuit_breaker::name_for_goal(&edited.name),
            findings,
            max_findings: limit.max_findings(population),
            explanation: Some("a lost or evacuating fileserver"),
        });
    }
    if step == Some(Step::Remove) {
        let replicas = circuit_breakers::counter_value(db, "replicas").await?;
        thresholds.push(BreakerThreshold {
            name: circuit_breaker::name_for_removals(&edited.name),
            findings,
            max_findings: circuit_breaker::max_removals(replicas),
            explanation: Some("an evacuation or a removed repository"),
        });
    }
    if step == Some(Step::SetReplication) {
        let repositories = circuit_breakers::counter_value(db, "repositories").await?;
        thresholds.push(BreakerThreshold {
            name: circuit_breaker::name_for_removals(&edited.name),
            findings: count_lowered(admin, &difference.desired_replicas).await?,
            max_findings: circuit_breaker::max_lowered(repositories),
            explanation: None,
        });
    }
    Ok(thresholds)
}

/// Counts the repositories whose replication factor is above the desired one.
async fn count_lowered(
    admin: &Admin,
    desired: &BTreeMap<RepositoryId, u32>,
) -> Result<i64, AdminError> {
    let mut lowered = 0;
    let ids: Vec<RepositoryId> = desired.keys().copied().collect();
    for batch in ids.chunks(LOOKUP_BATCH_SIZE) {
        for row in repositories::by_ids(&admin.db, batch).await? {
            if desired.get(&row.id).is_some_and(|factor| *factor < row.replication_factor) {
                lowered += 1;
            }
        }
    }
    Ok(lowered)
}

/// Returns the plan of a goal's query.
pub async fn explain(admin: &Admin, name: String) -> Result<GoalPlan, AdminError> {
    let entry = find_goal(admin, &name).await?;
    let goal = running(&entry)?;
    let plan =
        admin.source.plan(goal).await.map_err(|problem| AdminError::failed(problem.message))?;
    // Report exactly the warnings that checking the file would.
    let lint::PlanWarnings { warnings, ignored } =
        lint::lint_plan(goal, admin.source.engine(), &plan);
    let engine = admin.source.engine().as_str().to_owned();
    let other_version = other_version_of(admin, &entry).await?;
    Ok(GoalPlan { goal: name, engine, plan, warnings, ignored, other_version })
}

/// Lists a goal's evaluations, newest first.
pub async fn history(
    admin: &Admin,
    name: String,
    query: HistoryQuery,
) -> Result<GoalHistory, AdminError> {
    let limit = query.limit();
    let rows = goals::evaluation_history(&admin.db, &name, query.before(), limit + 1).await?;
    let (evaluations, more) = truncate_page(rows, limit);
    let next = evaluations.last().filter(|_| more).map(|row| row.id);

    let mut note = None;
    if evaluations.is_empty() {
        let states = goals::states(&admin.db).await?;
        let Some(goal) = states.iter().find(|status| status.goal == name) else {
            let known: Vec<_> = states.into_iter().map(|status| status.goal).collect();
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
