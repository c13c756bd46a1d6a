//! Keeps a balance goal from reporting moves that relational rules would refuse. Their findings
//! would stay open for good, in place of replicas that can move.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use trued_model::Timestamp;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::Shift;
use trued_planner::balance::{MovableReplica, Move, Pool, Source, plan_moves};

use crate::Goal;
use crate::session::statement::Snapshot;
use crate::session::{GoalError, Misplaced, Trial};

/// Destinations after which a replica is assumed to be pinned.
const MAX_TRIES: usize = 8;
/// Pinned replicas after which the sample shrinks to this size. Large replicas are tried first, and
/// must not use up every evaluation.
const MAX_PINNED: usize = 64;

pub(super) struct MoveScreen<'a> {
    pub(super) rules: &'a [&'a Goal],
    pub(super) pool: &'a Pool,
    pub(super) source: &'a Source,
    pub(super) now: Timestamp,
}

impl MoveScreen<'_> {
    /// Like [`plan_moves`], but each move has a destination that the rules accept. Returns fewer
    /// moves once `time` is up, and fails if the rules were too slow to tell whether there are any.
    pub(super) async fn plan_moves<S: Snapshot>(
        &self,
        snapshot: &mut S,
        mut replicas: Vec<MovableReplica>,
        time: Duration,
    ) -> Result<Vec<Move>, S::Error> {
        let Some(rule) = self.rules.first() else {
            return Ok(plan_moves(self.pool, self.source, replicas));
        };
        let deadline = Instant::now() + time;
        let mut movable = BTreeSet::new();
        let mut pinned = BTreeSet::new();
        loop {
            let mut moves = plan_moves(self.pool, self.source, replicas.clone());
            let pinned_before = pinned.len();
            for planned in &moves {
                let id = planned.repository_id;
                if movable.contains(&id) || Instant::now() >= deadline {
                    continue;
                }
                if self.has_destination(snapshot, planned).await? {
                    movable.insert(id);
                    continue;
                }
                pinned.insert(id);
                replicas.retain(|replica| replica.repository_id != id);
                if pinned.len() == MAX_PINNED {
                    replicas.truncate(MAX_PINNED);
                    break;
                }
            }
            if pinned.len() == pinned_before {
                if !moves.is_empty() && movable.is_empty() && pinned.len() < MAX_TRIES {
                    return Err(GoalError::timeout(rule, time).into());
                }
                moves.retain(|planned| movable.contains(&planned.repository_id));
                return Ok(moves);
            }
        }
    }

    async fn has_destination<S: Snapshot>(
        &self,
        snapshot: &mut S,
        planned: &Move,
    ) -> Result<bool, S::Error> {
        let repository = planned.repository_id;
        let before = self.misplaced(snapshot, repository, &[]).await?;
        for to in destinations_to_try(planned) {
            let shift = Shift { repository, from: Some(self.source.disk.id), to: Some(to) };
            let after = self.misplaced(snapshot, repository, &[shift]).await?;
            if !after.iter().zip(&before).any(|(after, before)| after.exceeds(before)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the result of each rule.
    async fn misplaced<S: Snapshot>(
        &self,
        snapshot: &mut S,
        repository: RepositoryId,
        shifts: &[Shift],
    ) -> Result<Vec<Misplaced>, S::Error> {
        let trial = Trial { repository, shifts, counts_partners: true };
        let mut results = Vec::new();
        for rule in self.rules {
            results.push(Misplaced::new(repository, trial.rows(snapshot, rule, self.now).await?));
        }
        Ok(results)
    }
}

/// Each repository starts elsewhere in the list, so that together they try all destinations.
fn destinations_to_try(planned: &Move) -> Vec<FileserverId> {
    let mut destinations = planned.destinations.clone();
    let start = planned.repository_id.0 as usize % destinations.len().max(1);
    destinations.rotate_left(start);
    destinations.truncate(MAX_TRIES);
    destinations
}
