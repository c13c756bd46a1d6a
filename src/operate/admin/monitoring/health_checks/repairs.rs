//! Health check for repair definition files that are invalid, or missing while a goal references
//! them.

use super::{HealthInputs, Problem, summarize_names};
use std::collections::BTreeSet;

/// Reports repair files that are invalid or missing.
///
/// Neither case is urgent until a restart: the previously loaded definitions stay in effect.
pub(super) fn invalid(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let file_error = inputs
        .repair_file_error
        .map(|file_error| format!("{file_error}; using the previous repair definitions"));
    let missing = missing_files_message(inputs);
    let hint = if file_error.is_some() {
        "fix the file; all repair file edits are ignored until then (trued repair check)"
    } else {
        "restore the file, or remove the `repair:` line from the goals that use it"
    };
    let messages: Vec<_> = file_error.into_iter().chain(missing).collect();
    (!messages.is_empty()).then(|| Problem::new(messages.join("; "), hint))
}

fn missing_files_message(inputs: &HealthInputs<'_>) -> Option<String> {
    let goals = summarize_names(inputs.missing_repair_files.iter().map(|(goal, _)| goal.as_str()))?;
    let repairs: BTreeSet<&str> =
        inputs.missing_repair_files.iter().map(|(_, repair)| repair.as_str()).collect();
    let repairs = summarize_names(repairs.into_iter())?;
    Some(format!(
        "{repairs}: the file is missing; these goals will stop at the next restart: {goals}"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::tests::facts;
    use super::super::{BacklogCounts, HealthLevel, report};
    use super::*;

    const INVALID_FILE_MESSAGE: &str =
        "repairs/trim.toml:7: no; using the previous repair definitions";

    #[test]
    fn invalid_repair_file_is_a_warning() {
        let none = BacklogCounts::default();
        let health = report(&HealthInputs {
            repair_file_error: Some("repairs/trim.toml:7: no"),
            ..facts(&[], &none, &[])
        });
        assert_eq!(health.level, HealthLevel::Warning);
        assert_eq!(health.codes, ["REPAIR_INVALID"]);
        assert_eq!(health.details[0].message, INVALID_FILE_MESSAGE);
    }

    #[test]
    fn missing_repair_file_lists_affected_goals() {
        let none = BacklogCounts::default();
        let affected = ["a", "b"].map(|goal| (goal.to_owned(), "resync".to_owned()));
        let facts = HealthInputs { missing_repair_files: &affected, ..facts(&[], &none, &[]) };
        let message =
            "resync: the file is missing; these goals will stop at the next restart: a, b";
        assert_eq!(report(&facts).details[0].message, message);
        let both =
            report(&HealthInputs { repair_file_error: Some("repairs/trim.toml:7: no"), ..facts });
        assert_eq!(both.details[0].message, format!("{INVALID_FILE_MESSAGE}; {message}"));
    }
}
