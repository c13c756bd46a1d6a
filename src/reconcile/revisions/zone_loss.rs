//! Warns of a placement rule that confines repositories to fewer zones than they are in.

use std::collections::{BTreeMap, BTreeSet};

use trued_db::storage::repositories;
use trued_db::topology::fileservers;
use trued_db::{Database, Result};
use trued_goals::Goal;
use trued_goals::session::GoalEvaluator;
use trued_model::fleet::{Intent, ReplicaState};
use trued_model::id::RepositoryId;

use crate::Definitions;

/// Number of misplaced repositories that a review examines.
pub(crate) const SAMPLE_SIZE: usize = 1_000;

/// Returns the warning for `goal`, which finds the repositories `ids`. All rules apply together.
pub(crate) async fn warning(
    db: &Database,
    evaluator: &GoalEvaluator,
    definitions: &Definitions,
    goal: &Goal,
    ids: &[RepositoryId],
) -> Result<Option<String>> {
    let servers = fileservers::all(db).await?;
    if ids.is_empty() || servers.iter().all(|server| server.zone.is_none()) {
        return Ok(None);
    }
    let mut results = Vec::new();
    for rule in definitions.row_rules() {
        // A rule that fails is not known to confine anything.
        results.extend(evaluator.forbidden_placements(&rule, ids).await.ok());
    }
    let mut used: BTreeMap<RepositoryId, BTreeSet<Option<&str>>> = BTreeMap::new();
    for replica in repositories::replicas_of(db, ids).await? {
        let server = servers.iter().find(|server| server.id == replica.fileserver_id);
        if let Some(server) = server.filter(|_| replica.state == ReplicaState::Live) {
            used.entry(replica.repository_id).or_default().insert(server.zone.as_deref());
        }
    }

    let mut allowed_counts = Vec::new();
    for (id, zones) in &used {
        let forbidden: BTreeSet<_> =
            results.iter().filter_map(|result| result.get(id)).flatten().collect();
        let allowed: BTreeSet<_> = servers
            .iter()
            .filter(|server| matches!(server.intent, Intent::Serve | Intent::Quiesce))
            .filter(|server| !forbidden.contains(&server.id))
            .map(|server| &server.zone)
            .collect();
        if allowed.len() < zones.len() {
            allowed_counts.push(allowed.len());
        }
    }
    Ok(allowed_counts.iter().min().map(|fewest| {
        let message = format!(
            "the rule leaves {} of {} examined repositories in fewer zones than now (as few as \
             {fewest}), so the loss of one zone can stop their pushes",
            allowed_counts.len(),
            used.len()
        );
        goal.format_error(0, message)
    }))
}
