//! Decides whether a goal definition is valid.

use std::path::Path;

use trued_model::attempt::RepairSignature;
use trued_model::goal_check::QueryPlan;
use trued_model::step::ShiftKind;

use super::{RepairSubjects, repairs};
use crate::diagnostic::{GoalFileError, did_you_mean, whole_file_error};
use crate::file::{GoalKind, stem};
use crate::session::{GoalError, GoalEvaluator};
use crate::sqlstate::{FILE, HEADER};
use crate::{Goal, SqlEngine, contract, lint};

/// A definition that passed [`check`].
#[derive(Debug, Clone)]
pub struct CheckedGoal {
    pub goal: Goal,
    pub plan: QueryPlan,
}

/// Validates a goal definition: its syntax, its repair and the safety lint rules, and that the
/// database can prepare and plan its queries. Executes no query of the goal.
///
/// This is the only definition of a valid goal. Reviews and the `trued goal` commands all call
/// it, so add new checks here and not in a caller.
///
/// # Errors
/// Returns the file, line and column. The definition is not blamed if the database was unavailable.
pub async fn check(
    path: &Path,
    text: &str,
    evaluator: &GoalEvaluator,
    repairs: &RepairSubjects,
) -> Result<CheckedGoal, GoalError> {
    let engine = evaluator.engine();
    check_variant(path, engine)?;
    let goal = Goal::parse(path, text, engine)?.with_checked_data(&evaluator.data, engine)?;
    check_repair(&goal, repairs)?;
    repairs::check_pending_work(&goal, repairs)?;
    lint::check_safety(&goal, engine)?;

    let columns = evaluator.checked_columns(&goal).await?;
    repairs::check_required_column(&goal, repairs, &columns)?;
    if goal.is_strict && goal.reads("repositories") {
        evaluator.check_known_columns(&goal).await?;
    }
    let plan = evaluator.plan(&goal).await?;
    Ok(CheckedGoal { goal, plan })
}

/// Rejects a file that is the variant for another engine.
pub fn check_variant(path: &Path, engine: SqlEngine) -> Result<(), GoalFileError> {
    match stem(path) {
        Some((name, Some(other))) if other != engine => {
            let other = other.as_str();
            let engine = engine.as_str();
            let problem = format!("this file is for {other}, but this fleet runs on {engine}");
            let hint = format!("{name}.sql or {name}.{engine}.sql is needed");
            Err(whole_file_error(path, &problem, FILE, &hint))
        }
        _ => Ok(()),
    }
}

/// Checks that the goal's repair exists and accepts its subject kind.
pub fn check_repair(goal: &Goal, repairs: &RepairSubjects) -> Result<(), GoalError> {
    let Some(repair) = &goal.repair else { return Ok(()) };
    let reject = |message: String| {
        let at = goal.text.find("repair:").unwrap_or(0);
        Err(GoalError::definition(goal.format_error(at, format!("{message} ({HEADER})"))))
    };
    match repairs.get(repair) {
        None => {
            let near = did_you_mean(repair, repairs.keys().map(String::as_str));
            let known = repairs.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
            let without = "without this line, findings are only listed";
            reject(format!("unknown repair \"{repair}\"{near} (repairs: {known}); {without}"))
        }
        Some(RepairSignature { subject: Some(subject), .. }) if *subject != goal.subject => {
            reject(format!(
                "repair {repair} applies to a {subject}, so the query must return {}{}",
                contract::subject_hint(*subject),
                if goal.names_subject {
                    repairs::repair_hint(repairs, goal.subject)
                } else {
                    "; name the columns with AS, as in `id AS repository_id`".to_owned()
                }
            ))
        }
        Some(RepairSignature { step, .. }) if step.only_reports() && goal.batch.is_some() => {
            reject(format!(
                "repair {repair} leaves findings open, so rows beyond the first batch would never \
                 be notified; remove `-- batch:`"
            ))
        }
        Some(RepairSignature { step, .. })
            if step.shift() == Some(ShiftKind::Move)
                && goal.kind == GoalKind::Plain
                && goal.reads("placements") =>
        {
            reject(format!(
                "repair {repair} could move a replica to another fileserver that this goal \
                 rejects; add `-- kind: placement`"
            ))
        }
        Some(RepairSignature { step, .. })
            if goal.kind != GoalKind::Plain
                && step.shift() != Some(ShiftKind::Move)
                && !step.delegates() =>
        {
            reject(format!("this kind of goal moves replicas, but repair {repair} does not"))
        }
        Some(_) => Ok(()),
    }
}
