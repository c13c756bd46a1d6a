//! Runs a goal once on the live database, and decides whether its repair is destructive.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use tokio::sync::mpsc;
use trued_db::reconcile::programs;
use trued_db::storage::repositories;
use trued_db::{Database, Result};
use trued_goals::Goal;
use trued_goals::file::Budget;
use trued_goals::session::{EvaluationSummary, GoalError, GoalEvaluator};
use trued_model::finding::{DUPLICATE_SUBJECT_HINT, Subject, Violation, desired_replicas};
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::revision::{ChangeReview, DestructiveEffect, GoalPreview};
use trued_model::step::Impact;
use trued_model::storage_limit::REFUSES_GROWTH;
use trued_planner::Repair;

use crate::Definitions;

/// Each row needs about a hundred bytes of memory.
const MAX_ROWS: u64 = 500_000;
/// Time for a goal without a `timeout` header, and what each million repositories add to it.
const BASE_TIMEOUT: Duration = Duration::from_secs(30);
const TIMEOUT_PER_MILLION: Duration = Duration::from_secs(30);
const SAMPLE_ROWS: usize = 20;
/// Number of repositories that one query looks up.
const LOOKUP_BATCH: usize = 1_000;

/// What a preview keeps of a goal's rows.
#[derive(Default)]
struct Rows {
    subjects: HashSet<Subject>,
    duplicate: Option<Subject>,
    sample: Vec<Violation>,
    desired_factors: BTreeMap<RepositoryId, u32>,
}

impl Rows {
    fn add(&mut self, row: Violation) {
        if !self.subjects.insert(row.subject.clone()) {
            self.duplicate.get_or_insert(row.subject);
            return;
        }
        self.desired_factors.extend(row.subject.repository().zip(desired_replicas(&row.evidence)));
        if self.sample.len() < SAMPLE_ROWS {
            self.sample.push(row);
        }
    }
}

/// A changed goal.
#[derive(Clone, Copy)]
pub(crate) struct Versions<'a> {
    pub(crate) goal: &'a Goal,
    /// The version in force, if only its data files differ.
    pub(crate) with_old_data: Option<&'a Goal>,
}

async fn evaluate(
    evaluator: &GoalEvaluator,
    goal: &Goal,
    timeout: Duration,
) -> std::result::Result<(Rows, EvaluationSummary), GoalError> {
    let bounded = Goal { max_rows: goal.max_rows.min(MAX_ROWS), timeout, ..goal.clone() };
    let (sender, mut receiver) = mpsc::channel::<Vec<Violation>>(2);
    let collect = async {
        let mut rows = Rows::default();
        while let Some(batch) = receiver.recv().await {
            for row in batch {
                rows.add(row);
            }
        }
        rows
    };
    let (outcome, rows) = tokio::join!(evaluator.evaluate(&bounded, sender), collect);
    Ok((rows, outcome?))
}

/// Rejects a result that could not become findings.
fn check_rows(
    goal: &Goal,
    rows: &Rows,
    summary: &EvaluationSummary,
) -> std::result::Result<(), String> {
    // A large fleet may well have more violations than are stored, but not more than subjects.
    let is_excessive = summary.truncated
        && summary.population.is_none_or(|subjects| summary.rows > subjects.unsigned_abs());
    let message = match &rows.duplicate {
        Some(subject) if !goal.data.tables.is_empty() => format!(
            "the query returns {subject} twice; look for a repeated row in its data files, or \
             {DUPLICATE_SUBJECT_HINT}"
        ),
        Some(subject) => format!("the query returns {subject} twice; {DUPLICATE_SUBJECT_HINT}"),
        None if is_excessive => format!(
            "the query returns more than {}; check its joins, narrow its WHERE clause or add \
             `-- batch:`",
            format_count(summary.rows, "row")
        ),
        None => return Ok(()),
    };
    Err(goal.format_error(goal.query.file_offset(0), message))
}

/// Adds the goal's preview to `review`, or an error if its query fails within `time_left`. Returns
/// whether only its data has changed, and what was confirmed still covers what it does.
pub(crate) async fn add_preview(
    review: &mut ChangeReview,
    db: &Database,
    evaluator: &GoalEvaluator,
    definitions: &Definitions,
    Versions { goal, with_old_data }: Versions<'_>,
    time_left: Duration,
) -> Result<bool> {
    let timeout = preview_timeout(db, goal).await?.min(time_left);
    let evaluator = evaluator.clone().with_placement_rules(definitions.placement_rules());
    let evaluated = evaluate(&evaluator, goal, timeout).await.map_err(|error| error.message);
    let checked = evaluated
        .and_then(|(rows, summary)| check_rows(goal, &rows, &summary).map(|()| (rows, summary)));
    let (rows, summary) = match checked {
        Ok(result) => result,
        Err(message) => {
            review.errors.push(message);
            return Ok(false);
        }
    };

    let fills_batch =
        goal.batch.as_ref().is_some_and(|batch| summary.rows >= u64::from(batch.size));
    let mut is_confirmed = false;
    if let Some(old) = with_old_data.filter(|_| !summary.truncated && !fills_batch)
        && let Ok((before, _)) = evaluate(&evaluator, old, timeout).await
    {
        is_confirmed = is_covered(db, definitions, goal, &before, &rows).await?;
    }
    if goal.is_enforced_storage_limit() && !is_confirmed {
        add_refusals(review, goal, &summary);
    }

    let repair = definitions.repair_of(goal);
    let destructive = match repair.filter(|_| !is_confirmed) {
        Some(repair) => {
            destructive_effect(&mut review.warnings, db, definitions, goal, repair, &rows).await?
        }
        None => None,
    };
    if let Some(effect) = &destructive {
        let subjects = format_count(effect.subjects, "subject");
        let reason = format!("{} {} and affects {subjects} now", goal.name, effect.description);
        review.add_destructive(effect.subjects, reason);
    }

    if summary.truncated || (fills_batch && destructive.is_some()) {
        let message = format!("only the first {} violations were counted", summary.rows);
        review.warnings.push(goal.format_error(0, message));
    }
    review.goals.push(GoalPreview {
        goal: goal.name.clone(),
        repair: repair.map(|repair| repair.name.clone()),
        rows: summary.rows,
        sample: rows.sample,
        refuses_growth: goal.is_enforced_storage_limit(),
        destructive,
    });
    Ok(is_confirmed)
}

/// Whether the goal does nothing with its new data that an admin would have to confirm.
async fn is_covered(
    db: &Database,
    definitions: &Definitions,
    goal: &Goal,
    before: &Rows,
    after: &Rows,
) -> Result<bool> {
    // Lifting a limit needs an admin too.
    if goal.is_enforced_storage_limit() {
        return Ok(after.subjects == before.subjects);
    }
    if definitions.repair_of(goal).is_some_and(|repair| repair.step.sets_factor()) {
        let mut added = after.desired_factors.clone();
        added.retain(|id, factor| before.desired_factors.get(id) != Some(factor));
        let lowered = count_lowered(db, &added, definitions.policy.replication.minimum).await?;
        return Ok(lowered.allowed + lowered.blocked == 0);
    }
    Ok(after.subjects.is_subset(&before.subjects))
}

/// The default timeout suits the largest fleets. On a smaller one, an operator should not wait that
/// long to learn that a query never ends.
async fn preview_timeout(db: &Database, goal: &Goal) -> Result<Duration> {
    if trued_goals::header::value(&goal.text, "timeout").is_some() {
        return Ok(goal.timeout);
    }
    let repositories =
        trued_db::reconcile::circuit_breakers::counter_value(db, "repositories").await?;
    let millions = u32::try_from(repositories / 1_000_000).unwrap_or_default();
    Ok(goal.timeout.min(BASE_TIMEOUT + TIMEOUT_PER_MILLION * millions))
}

/// Requires a confirmation for a storage limit, even if it refuses nobody yet.
fn add_refusals(review: &mut ChangeReview, goal: &Goal, summary: &EvaluationSummary) {
    let subjects = format_count(summary.rows, goal.subject.as_str());
    let reason = format!("{} {REFUSES_GROWTH} and affects {subjects} now", goal.name);
    review.add_destructive(summary.rows, reason);

    let population = summary.population.unwrap_or(0);
    if let Some(threshold) = goal.circuit_breaker.limit()
        && summary.rows > threshold.max_findings(population).unsigned_abs()
    {
        let message = format!(
            "{subjects} trip the goal's circuit breaker, so it refuses nothing until `trued goal \
             approve {}`",
            goal.name
        );
        review.warnings.push(goal.format_error(0, message));
    }
}

async fn destructive_effect(
    warnings: &mut Vec<String>,
    db: &Database,
    definitions: &Definitions,
    goal: &Goal,
    repair: &Repair,
    rows: &Rows,
) -> Result<Option<DestructiveEffect>> {
    let mut subjects = rows.subjects.len() as u64;
    let description = match repair.step.properties().impact {
        Impact::Deletes(description) => description.to_owned(),
        Impact::RunsProgram => {
            if !repair.can_delete(&programs::harmless(db).await?) {
                return Ok(None);
            }
            format!("runs the program {}", repair.program.as_deref().unwrap_or_default())
        }
        Impact::SetsFactor => {
            let minimum = definitions.policy.replication.minimum;
            let lowered = count_lowered(db, &rows.desired_factors, minimum).await?;
            if lowered.to_confirm(goal).is_none() {
                if goal.budget == Budget::Default {
                    let message = format!(
                        "the goal lowers no replication factor now, so it is not confirmed and a \
                         later lowering waits for `trued goal approve {}`; add a `budget` header, \
                         with 0 if it only raises factors",
                        goal.name
                    );
                    warnings.push(goal.format_error(0, message));
                }
                return Ok(None);
            }
            if lowered.blocked > 0 {
                let message = format!(
                    "the fleet's minimum replication factor blocks {}, which the confirmation \
                     does not cover",
                    format_count(lowered.blocked, "subject")
                );
                warnings.push(goal.format_error(0, message));
            }
            subjects = lowered.allowed;
            "lowers replication factors".to_owned()
        }
        Impact::KeepsData | Impact::Reports if goal.is_strict && subjects > 0 => {
            let description = "deletes the old copies of the replicas that it moves".to_owned();
            return Ok(Some(DestructiveEffect { description, subjects, daily_budget: None }));
        }
        Impact::KeepsData | Impact::Reports => return Ok(None),
    };
    let daily_budget = goal.budget.per_day().filter(|_| !definitions.is_shipped(&goal.name));
    if daily_budget.is_some()
        && goal.budget == Budget::Default
        && definitions.is_builtin(&goal.name)
    {
        let message = "unlike the built-in goal, your version has a daily budget; a large fleet \
                       needs a higher one in a `budget` header";
        warnings.push(goal.format_error(0, message.to_owned()));
    }
    Ok(Some(DestructiveEffect { description, subjects, daily_budget }))
}

/// Counts of the rows that ask for a lower replication factor.
#[derive(Debug, Default)]
pub struct Lowered {
    allowed: u64,
    /// Rows below the fleet's minimum. An allowance for them would be spent on other subjects.
    blocked: u64,
}

impl Lowered {
    /// Returns the number that an operator confirms, or `None` if the goal only raises factors.
    pub fn to_confirm(&self, goal: &Goal) -> Option<u64> {
        let lowers = self.allowed + self.blocked > 0 || goal.budget.declares_destruction();
        lowers.then_some(self.allowed)
    }
}

pub async fn count_lowered(
    db: &Database,
    desired: &BTreeMap<RepositoryId, u32>,
    minimum: u32,
) -> Result<Lowered> {
    let ids: Vec<_> = desired.keys().copied().collect();
    let mut lowered = Lowered::default();
    for batch in ids.chunks(LOOKUP_BATCH) {
        for repository in repositories::by_ids(db, batch).await? {
            match desired.get(&repository.id).filter(|to| **to < repository.replication_factor) {
                Some(to) if *to < minimum => lowered.blocked += 1,
                Some(_) => lowered.allowed += 1,
                None => {}
            }
        }
    }
    Ok(lowered)
}
