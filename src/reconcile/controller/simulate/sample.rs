//! Chooses the repositories that stand for a large fleet. Those that the change affects directly
//! and all others are sampled and weighted separately, so that a small change is not missed.

use std::collections::BTreeSet;
use std::sync::Arc;

use trued_db::Database;
use trued_db::reconcile::circuit_breakers;
use trued_db::simulation::spread_repositories;
use trued_db::storage::repositories;
use trued_db::topology::drains;
use trued_goals::{Goal, SqlEngine};
use trued_model::finding::Subject;
use trued_model::id::RepositoryId;
use trued_model::simulation::Sample;

use super::change::Change;

/// The weight of a repository that stands only for itself.
pub(super) const UNIT: u64 = 1_000;

/// Consecutive subjects that are sampled together under a relational rule, because related
/// repositories tend to be created together.
const RELATED_RUN: usize = 8;

/// How many repositories each simulated one stands for, in thousandths.
#[derive(Debug, Clone)]
pub(super) struct Weights {
    affected: BTreeSet<RepositoryId>,
    of_affected: u64,
    of_others: u64,
}

impl Default for Weights {
    fn default() -> Self {
        Self { affected: BTreeSet::new(), of_affected: UNIT, of_others: UNIT }
    }
}

impl Weights {
    pub(super) fn of(&self, repository: Option<RepositoryId>) -> u64 {
        match repository {
            None => UNIT,
            Some(id) if self.affected.contains(&id) => self.of_affected,
            Some(_) => self.of_others,
        }
    }
}

/// Multiplies an amount by a weight.
pub(super) fn scale(amount: u64, weight: u64) -> u64 {
    let scaled =
        (u128::from(amount) * u128::from(weight) + u128::from(UNIT / 2)) / u128::from(UNIT);
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

pub(super) struct Selection {
    pub(super) ids: Vec<RepositoryId>,
    /// Estimated number of repositories in the fleet that the change affects directly.
    affected: u64,
    repositories: u64,
}

/// Returns `None` if the fleet is small enough to simulate all of it.
pub(super) async fn select(
    db: &Database,
    change: &Change,
    max_repositories: u64,
) -> trued_db::Result<Option<Selection>> {
    let repositories = circuit_breakers::counter_value(db, "repositories").await?.unsigned_abs();
    if repositories <= max_repositories {
        return Ok(None);
    }
    let part = (max_repositories / 3).max(1);

    let mut subjects = BTreeSet::new();
    let mut unseen = 0;
    for preview in change.previews.values().flatten() {
        let ids: BTreeSet<_> = preview.subjects.iter().filter_map(Subject::repository).collect();
        let kept = preview.subjects.len() as u64;
        unseen += preview.rows.saturating_sub(kept) * ids.len() as u64 / kept.max(1);
        subjects.extend(ids);
    }
    let mut affected = subjects.len() as u64 + unseen;
    let stride = subjects.len().div_ceil(usize::try_from(part).unwrap_or(usize::MAX)).max(1);
    let rules = [change.current.relational_rules(), change.proposed.relational_rules()].concat();
    let run = if rules.is_empty() { 1 } else { RELATED_RUN };
    let subjects: Vec<_> = subjects.into_iter().collect();
    let mut ids: BTreeSet<_> = subjects.chunks(run).step_by(stride).flatten().copied().collect();

    let fileservers = change.fileservers();
    for id in &fileservers {
        let share = (part / fileservers.len() as u64).cast_signed();
        ids.extend(spread_repositories(db, Some(*id), share).await?);
        affected += match drains::approximate_replica_count(db, *id).await? {
            Some(count) => count.unsigned_abs(),
            None => drains::replica_usage(db, *id).await?.replicas.unsigned_abs(),
        };
    }
    ids.extend(spread_repositories(db, None, part.cast_signed()).await?);
    add_related(db, &rules, &mut ids).await?;
    let ids = ids.into_iter().collect();
    Ok(Some(Selection { ids, affected: affected.min(repositories), repositories }))
}

/// Adds the repositories that relational rules compare the sample with: parents, and those that a
/// rule names.
async fn add_related(
    db: &Database,
    rules: &[Arc<Goal>],
    ids: &mut BTreeSet<RepositoryId>,
) -> trued_db::Result<()> {
    if rules.iter().any(|rule| rule.reads("parent_id")) {
        for id in ids.clone() {
            ids.extend(repositories::parent_of(db, id).await?);
        }
    }
    let names: BTreeSet<_> =
        rules.iter().flat_map(|rule| rule.constants(SqlEngine::Sqlite)).collect();
    for name in names {
        ids.extend(repositories::by_name(db, name).await?.map(|repository| repository.id));
    }
    Ok(())
}

impl Selection {
    pub(super) fn size(&self) -> Sample {
        Sample { simulated: self.ids.len() as u64, repositories: self.repositories }
    }

    /// `affected` holds the changed goals' subjects in the copy. The uniform part may contain
    /// affected repositories too, so the copy decides which weight each one gets.
    pub(super) async fn weights(
        &self,
        copy: &Database,
        change: &Change,
        mut affected: BTreeSet<RepositoryId>,
    ) -> trued_db::Result<Weights> {
        let fileservers = change.fileservers();
        for replica in repositories::replicas_of(copy, &self.ids).await? {
            if fileservers.contains(&replica.fileserver_id) {
                affected.insert(replica.repository_id);
            }
        }
        let weight = |all: u64, sampled: usize| (all * UNIT / sampled.max(1) as u64).max(UNIT);
        let others = self.ids.len().saturating_sub(affected.len());
        Ok(Weights {
            of_affected: weight(self.affected, affected.len()),
            of_others: weight(self.repositories - self.affected, others),
            affected,
        })
    }
}
