//! Tracks the repairs that goals can name, whose files can also change at run time.

use trued_model::goal::SubjectKind;

use super::{GoalLibrary, RepairSubjects};
use crate::contract::Column;
use crate::session::GoalError;
use crate::{Goal, sqlstate};

impl GoalLibrary {
    /// Updates the known repairs. The next [`Self::reload`] revalidates goals whose repair
    /// changed, as well as invalid goals, which the change may have fixed.
    pub fn set_repairs(&mut self, repairs: RepairSubjects) {
        if self.repairs == repairs {
            return;
        }
        let before = std::mem::replace(&mut self.repairs, repairs);
        // Revalidating a rolled-back goal would activate the failed version again.
        for slot in self.slots.values_mut().filter(|slot| slot.entry.rolled_back.is_none()) {
            let named = slot.entry.running.as_ref().and_then(|goal| goal.repair.as_ref());
            let has_changed = named.is_some_and(|name| before.get(name) != self.repairs.get(name));
            if has_changed || slot.entry.error.is_some() {
                slot.validated = None;
            }
        }
    }
}

/// Checks that the query returns the column that the step of the goal's repair reads.
pub(super) fn check_required_column(
    goal: &Goal,
    repairs: &RepairSubjects,
    columns: &[Column],
) -> Result<(), GoalError> {
    let Some(repair) = &goal.repair else { return Ok(()) };
    let Some(signature) = repairs.get(repair) else { return Ok(()) };
    let Some(name) = signature.step.properties().required_column else { return Ok(()) };
    if columns.iter().any(|column| column.name == name) {
        return Ok(());
    }

    let message = format!("repair {repair} requires column \"{name}\"");
    let hint = format!("add it to the SELECT list, for example `4 AS {name}`");
    let at = goal.text.find("repair:").unwrap_or(0);
    let message = goal.format_error(at, sqlstate::message(&message, sqlstate::COLUMN, &hint));
    Err(GoalError::definition(message))
}

/// Returns a hint that lists the repairs for a subject kind.
pub(super) fn repair_hint(repairs: &RepairSubjects, subject: SubjectKind) -> String {
    let applicable = repairs
        .iter()
        .filter(|(_, signature)| signature.subject == subject)
        .map(|(name, _)| name.as_str());
    let applicable = applicable.collect::<Vec<_>>().join(", ");
    if applicable.is_empty() {
        "; no repair applies to it: remove the line".to_owned()
    } else {
        format!("; use one of {applicable}, or remove the line")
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
            .map(|(name, subject)| (name.to_owned(), RepairSignature { subject, step: Step::Exec }))
            .into();
        assert_eq!(
            repair_hint(&repairs, SubjectKind::Repository),
            "; use one of copy, or remove the line"
        );
        assert_eq!(
            repair_hint(&repairs, SubjectKind::Key),
            "; no repair applies to it: remove the line"
        );
    }
}
