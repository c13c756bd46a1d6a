//! Checks a goal against the repair that it names.

use trued_model::finding::DESIRED_REPLICAS;
use trued_model::goal::SubjectKind;
use trued_model::step::Step;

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

/// Rejects a goal whose repair only finishes work that is recorded elsewhere, unless the goal
/// selects from that record. Its attempts would find nothing to do, and never close a finding.
pub(super) fn check_pending_work(goal: &Goal, repairs: &RepairSubjects) -> Result<(), GoalError> {
    let Some((repair, signature)) = goal.repair.as_ref().and_then(|it| repairs.get_key_value(it))
    else {
        return Ok(());
    };
    let (records, work): (&[&str], _) = match signature.step {
        Step::PurgeUnreachable => (
            &["pending_prunes", "prune_requests"],
            "carries out the purges that `trued repo purge-unreachable` has requested",
        ),
        Step::BackUp => (
            &["due_backups", "backup_due_since"],
            "backs up repositories that have changed since their last backup",
        ),
        Step::RecoverPush => (&["pushes", "adoptions"], "finishes interrupted pushes"),
        Step::PullMirror => (&["mirror_status", "mirrors", "mirror_lookups"], "updates mirrors"),
        Step::VerifyBackup | Step::ExpireBackups => (
            &["backup_details", "backup_chains", "expirable_backup_chains", "purged_backups"],
            "acts on existing backups",
        ),
        _ => return Ok(()),
    };
    if records.iter().any(|name| goal.reads(name)) {
        return Ok(());
    }
    let problem = format!("repair {repair} only {work}");
    let hint = format!("select from {}, or use `repair: notify`", records[0]);
    let message = sqlstate::message(&problem, sqlstate::HEADER, &hint);
    Err(GoalError::definition(goal.format_error(goal.text.find("repair:").unwrap_or(0), message)))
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
