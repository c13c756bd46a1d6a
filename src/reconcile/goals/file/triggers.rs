//! Derives the triggers of a goal whose file lists none.
//!
//! A superfluous trigger costs a debounced evaluation, and a missing one a wait for the schedule.

use trued_model::goal::{GoalEvent, SubjectKind};

use super::{Goal, GoalKind};

/// Returns the events that are likely to change the goal's rows.
///
/// A `schedule` or a `batch` may be meant to limit the rate of repairs. Further evaluations would
/// defeat that limit, so such a goal gets no triggers.
pub(super) fn derive(goal: &Goal) -> Vec<GoalEvent> {
    if goal.schedule.is_some() || goal.batch.is_some() {
        return Vec::new();
    }
    GoalEvent::ALL.iter().copied().filter(|event| depends_on(goal, *event)).collect()
}

fn depends_on(goal: &Goal, event: GoalEvent) -> bool {
    // Matching parts of names covers the tables, views and columns of one topic.
    let mentions = |parts: &[&str]| {
        goal.query.words.iter().any(|word| parts.iter().any(|part| word.contains(part)))
    };
    // The query of a balance goal returns disks.
    let is_about_replicas = goal.kind != GoalKind::Balance
        && (goal.subject == SubjectKind::Replica
            || goal.reads("replicas")
            || mentions(&["replica_", "placements", "redundancy"]));
    match event {
        // No repository becomes a candidate by being created, renamed or used.
        GoalEvent::RepositoryChanged | GoalEvent::UsageChanged if goal.candidates_only => false,
        GoalEvent::RepositoryChanged => {
            is_about_replicas
                || goal.reads("repository")
                || mentions(&["repositories", "repository_labels", "owner", "mirror"])
        }
        GoalEvent::ReplicationChanged => goal.candidates_only,
        GoalEvent::FileserverChanged => is_about_replicas || mentions(&["fileserver", "racks"]),
        GoalEvent::ReplicaAdded => is_about_replicas,
        GoalEvent::ReplicaStale => mentions(&["in_sync", "healthy", "redundancy"]),
        GoalEvent::ReplicaQuarantined => mentions(&["quarantine", "_copies"]),
        GoalEvent::InventoryDrift => mentions(&["drift", "leftover_copies"]),
        GoalEvent::LfsChanged => mentions(&["lfs_objects", "lfs_details", "lfs_gaps"]),
        GoalEvent::UsageChanged => {
            goal.kind == GoalKind::StorageLimit
                || goal.reads("bytes")
                || mentions(&["owner_usage", "last_used_at", "last_pushed_at"])
        }
        GoalEvent::RepairFinished => goal.repair.is_some(),
        // These serve particular built-in goals.
        GoalEvent::PushBurst
        | GoalEvent::PushInDoubt
        | GoalEvent::Requested
        | GoalEvent::MirrorRead => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SqlEngine;
    use crate::builtin::builtin_goals;
    use GoalEvent::{
        FileserverChanged, RepairFinished, ReplicaAdded, RepositoryChanged, UsageChanged,
    };
    use std::path::Path;

    const REPOSITORIES: &str = "SELECT id AS repository_id FROM repositories";

    fn triggers(header: &str, query: &str) -> Vec<GoalEvent> {
        let text = format!("-- {header}\n{query};\n");
        Goal::parse(Path::new("g.sql"), &text, SqlEngine::Sqlite).unwrap().triggers
    }

    #[test]
    fn triggers_follow_the_query_and_the_repair() {
        assert_eq!(triggers("summary: G.", "SELECT 'a' AS key"), []);
        assert_eq!(triggers("summary: G.", REPOSITORIES), [RepositoryChanged]);
        assert_eq!(triggers("summary: G.", "SELECT name AS key FROM racks"), [FileserverChanged]);
        assert_eq!(
            triggers("kind: placement", "SELECT repository_id, fileserver_id FROM placements"),
            [ReplicaAdded, RepositoryChanged, FileserverChanged, RepairFinished]
        );
        assert_eq!(
            triggers("kind: storage-limit", "SELECT owner FROM owner_usage"),
            [RepositoryChanged, UsageChanged]
        );
    }

    #[test]
    fn rate_limit_is_not_defeated_by_derived_triggers() {
        for header in ["schedule: 0 5 * * * *", "batch: 1 order by repository_id", "triggers: none"]
        {
            assert_eq!(triggers(header, REPOSITORIES), [], "{header}");
        }
    }

    #[test]
    fn builtin_goals_list_triggers_only_if_the_derived_ones_differ() {
        for goal in builtin_goals(SqlEngine::Sqlite).unwrap() {
            let derived = derive(&goal);
            let is_same = derived.len() == goal.triggers.len()
                && derived.iter().all(|event| goal.triggers.contains(event));
            let is_listed = crate::header::value(&goal.text, "triggers").is_some();
            assert!(!(is_listed && is_same), "{}", goal.name);
        }
    }

    /// On a busy fleet, these events never stop.
    #[test]
    fn pushes_and_creations_trigger_few_builtin_goals() {
        let goals = builtin_goals(SqlEngine::Sqlite).unwrap();
        let triggered_by = |event| {
            let triggered = goals.iter().filter(|goal| goal.triggers.contains(&event));
            triggered.map(|goal| goal.name.as_str()).collect::<Vec<_>>()
        };
        assert!(triggered_by(UsageChanged).is_empty());
        assert_eq!(triggered_by(RepositoryChanged), ["removals-evacuate", "replicas-exist"]);
    }
}
