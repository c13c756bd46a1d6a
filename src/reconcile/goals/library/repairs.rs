//! Checks a goal against the repair that it names.

use trued_model::finding::DESIRED_REPLICAS;
use trued_model::goal::SubjectKind;

use super::RepairSubjects;
use crate::contract::Column;
use crate::session::GoalError;
use crate::{Goal, sqlstate};

/// Checks that the query returns the column that the step of the goal's repair reads.
pub(super) fn check_required_column(
    goal: &Goal,
    repairs: &RepairSubjects,
    columns: &[Column],
) -> Result<(), GoalError> {
    let Some(repair) = &goal.repair else { return Ok(()) };
    let Some(signature) = repairs.get(repair) else { return Ok(()) };
    if !signature.step.sets_factor() {
        return Ok(());
    }
    if columns.iter().any(|column| column.name == DESIRED_REPLICAS) {
        return Ok(());
    }

    let message = format!("repair {repair} requires column \"{DESIRED_REPLICAS}\"");
    let hint = format!("add it to the SELECT list, for example `4 AS {DESIRED_REPLICAS}`");
    let at = goal.text.find("repair:").unwrap_or(0);
    let message = goal.format_error(at, sqlstate::message(&message, sqlstate::COLUMN, &hint));
    Err(GoalError::definition(message))
}

/// Returns a hint that lists the repairs for a subject kind.
pub(super) fn repair_hint(repairs: &RepairSubjects, subject: SubjectKind) -> String {
    let applicable = repairs
        .iter()
        .filter(|(_, signature)| signature.subject.is_none_or(|required| required == subject))
        .map(|(name, _)| name.as_str());
    let applicable = applicable.collect::<Vec<_>>().join(", ");
    if applicable.is_empty() {
        format!("; no repair applies to the {subject} that it returns")
    } else {
        format!("; for the {subject} that it returns, use one of {applicable}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::attempt::RepairSignature;
    use trued_model::step::Step;

    #[test]
    fn hint_lists_repairs_for_subject() {
        let repairs = [("trim", SubjectKind::Replica), ("copy", SubjectKind::Repository)];
        let repairs: RepairSubjects = repairs
            .map(|(name, subject)| {
                (name.to_owned(), RepairSignature { subject: Some(subject), step: Step::Exec })
            })
            .into();
        assert_eq!(
            repair_hint(&repairs, SubjectKind::Repository),
            "; for the repository that it returns, use one of copy"
        );
        assert_eq!(
            repair_hint(&repairs, SubjectKind::Key),
            "; no repair applies to the key that it returns"
        );
    }
}
