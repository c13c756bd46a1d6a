//! Groups the repositories that changed rules will move by what the rules allow them. A sample
//! takes some of each group, so it cannot miss the few that lose a zone among many that do not.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use trued_db::simulation::spreads;
use trued_db::topology::fileservers;
use trued_goals::session::{ForbiddenPlacements, GoalEvaluator};
use trued_model::id::RepositoryId;

use super::Simulator;
use super::change::{Change, Survey};

/// Leaves most of a plan's time to the simulation.
const TIME_BUDGET: Duration = Duration::from_secs(20);
const CHUNK_SIZE: usize = 1_000;

#[derive(Debug, Default)]
pub(super) struct Strata {
    pub(super) groups: Vec<Vec<RepositoryId>>,
    /// Repositories that a rule moves, and that share a group although their fates may differ.
    pub(super) unexamined: u64,
}

/// Divides `subjects` into groups, of which a sample has room for about `size`.
pub(super) async fn divide(
    simulator: &Simulator,
    change: &Change,
    survey: &Survey,
    subjects: &BTreeSet<RepositoryId>,
    size: usize,
) -> trued_db::Result<Strata> {
    let db = &simulator.database;
    let zones: BTreeSet<_> = fileservers::all(db).await?.into_iter().map(|row| row.zone).collect();
    // No rule's move puts two replicas in one rack, so only a zone can be lost.
    let is_at_risk = subjects.len() > size && zones.len() > 1;
    let mut by_row_rules = BTreeSet::new();
    let mut unexamined = BTreeSet::new();
    for rule in change.proposed.placement_rules().iter().filter(|_| is_at_risk) {
        if let Some(Ok(preview)) = survey.previews.get(&rule.name) {
            let moved = if rule.is_relational() { &mut unexamined } else { &mut by_row_rules };
            moved.extend(&preview.repositories);
        }
    }

    let deadline = Instant::now() + TIME_BUDGET;
    let mut groups: BTreeMap<_, Vec<RepositoryId>> = BTreeMap::new();
    for chunk in Vec::from_iter(&by_row_rules - &unexamined).chunks(CHUNK_SIZE) {
        let has_room = groups.len() < size && Instant::now() < deadline;
        let found =
            if has_room { forbidden(&simulator.evaluator, change, chunk).await } else { None };
        let Some(mut forbidden) = found else {
            unexamined.extend(chunk);
            continue;
        };
        for spread in spreads(db, chunk).await? {
            // A large repository may not fit on the fileservers that would keep its zone.
            let size = spread.replica_bytes().as_u64().checked_ilog10();
            let key = (forbidden.remove(&spread.id), spread.replication_factor, spread.zones, size);
            groups.entry(key).or_default().push(spread.id);
        }
    }
    let others = subjects.iter().filter(|id| !by_row_rules.contains(id) || unexamined.contains(id));
    let groups = groups.into_values().chain([others.copied().collect()]).collect();
    Ok(Strata { groups, unexamined: unexamined.len() as u64 })
}

/// Returns what all row rules together forbid, or `None` if one fails.
async fn forbidden(
    evaluator: &GoalEvaluator,
    change: &Change,
    ids: &[RepositoryId],
) -> Option<ForbiddenPlacements> {
    let mut all = ForbiddenPlacements::new();
    for rule in change.proposed.row_rules() {
        for (id, fileservers) in evaluator.forbidden_placements(&rule, ids).await.ok()? {
            all.entry(id).or_default().extend(fileservers);
        }
    }
    Some(all)
}
