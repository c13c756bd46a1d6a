//! Hints for repositories whose replication factor exceeds the number of eligible fileservers.

use super::args::slips::shell;
use trued_db::report::BacklogRow;
use trued_model::humanize::format_count;
use trued_model::finding::Deferral;

/// Explains why a new repository is under-replicated and how to fix it.
#[must_use]
pub fn too_few_fileservers(name: &str, eligible: u32, replication_factor: u32) -> String {
    format!(
        "{} requested but only {} can store one: {}",
        format_count(replication_factor, "copy"),
        format_count(eligible, "fileserver"),
        add_fileservers_hint(name, eligible, replication_factor)
    )
}

/// Describes what a finding's repair is doing or waiting for. Adds a hint if every fileserver
/// already has a healthy replica.
#[must_use]
pub fn waits_for(row: &BacklogRow) -> String {
    let waits = row.waits_for();
    placement_hint(row).map_or_else(|| waits.to_owned(), |remedy| format!("{waits}; {remedy}"))
}

/// Returns the hint only if the goal's replica count equals the number of fileservers. A replica
/// that exists but does not count needs a different fix.
fn placement_hint(row: &BacklogRow) -> Option<String> {
    let (replicas, replication_factor) = row.reason.as_deref()?.strip_suffix(" copies")?.split_once(" of ")?;
    let (replicas, replication_factor): (u32, u32) = (replicas.parse().ok()?, replication_factor.parse().ok()?);
    let causes = vec![("already storing the repository".to_owned(), replicas)];
    let is_only_cause = row.waits_for() == Deferral::NoDestination { causes }.to_string();
    (is_only_cause && replicas < replication_factor).then(|| add_fileservers_hint(row.repository.as_deref().unwrap_or("NAME"), replicas, replication_factor))
}

fn add_fileservers_hint(name: &str, eligible: u32, replication_factor: u32) -> String {
    let shortfall = replication_factor.saturating_sub(eligible);
    let fileservers = if shortfall == 1 { "a fileserver".to_owned() } else { format_count(shortfall, "fileserver") };
    format!("add {fileservers}, or `trued repo set-replicas {} {eligible}`", shell(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_fix_when_no_fileserver_is_eligible() {
        let row = |reason: &str, waits: &str| -> BacklogRow {
            let row = serde_json::json!({
                "id": 7, "goal": "replicas-suffice", "subject": "repository:1", "repository": "one",
                "repair": "re-replicate", "state": "waiting", "priority": 600, "reason": reason, "waits": waits,
                "opened_at": 0, "tries": 0, "ineffective": 0, "next_at": 0
            });
            serde_json::from_value(row).unwrap()
        };
        let full = "no fileserver is eligible for the replica: 2 already storing the repository";
        let hint = "add a fileserver, or `trued repo set-replicas one 2`";
        assert_eq!(waits_for(&row("2 of 3 copies", full)), format!("{full}; {hint}"));
        assert_eq!(waits_for(&row("1 of 3 copies", full)), full, "one of the two replicas does not count");
        let other = format!("{full}, 1 not online");
        assert_eq!(waits_for(&row("2 of 3 copies", &other)), other);
        assert!(too_few_fileservers("one", 2, 4).ends_with("add 2 fileservers, or `trued repo set-replicas one 2`"));
    }
}
