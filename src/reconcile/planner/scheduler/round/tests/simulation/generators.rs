//! Building blocks of the simulation: a seeded generator, random repositories and the modelled
//! effect of each step.

use super::*;
use crate::testing::{authoritative_checksum, replica};

/// A xorshift generator, so that a seed always produces the same fleet.
pub(super) struct SimRng(pub(super) u64);

impl SimRng {
    pub(super) fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    pub(super) fn below(&mut self, n: u64) -> i64 {
        i64::try_from(self.next() % n.max(1)).unwrap()
    }

    pub(super) fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

/// Applies the modelled effect of a step to a repository.
pub(super) fn apply_step(
    step: Step,
    view: &mut RepositoryView,
    destination: FileserverId,
    subject: Option<FileserverId>,
) {
    match step {
        Step::Resync => {
            if let Some(entry) =
                view.replicas.iter_mut().find(|entry| entry.fileserver_id == destination)
            {
                entry.in_sync = true;
                entry.checksum = Some(authoritative_checksum());
            }
        }
        Step::Replicate => {
            match view.replicas.iter_mut().find(|entry| entry.fileserver_id == destination) {
                // A leaving replica is retained.
                Some(entry) => entry.state = ReplicaState::Live,
                None => view.replicas.push(replica(view.repository.id.0, destination.0)),
            }
        }
        Step::Move => {
            view.replicas.push(replica(view.repository.id.0, destination.0));
            if let Some(entry) =
                view.replicas.iter_mut().find(|entry| Some(entry.fileserver_id) == subject)
            {
                entry.state = ReplicaState::Leaving;
            }
        }
        Step::Remove => view.replicas.retain(|entry| entry.fileserver_id != destination),
        Step::Verify => {
            if let Some(entry) =
                view.replicas.iter_mut().find(|entry| entry.fileserver_id == destination)
            {
                entry.verified_at = Some(Timestamp::from_millis(1));
            }
        }
        _ => {}
    }
}

pub(super) fn any_repository(rng: &mut SimRng, id: i64, servers: i64) -> RepositoryView {
    let mut on: Vec<i64> = (1..=servers).filter(|_| rng.one_in(2)).collect();
    if on.is_empty() {
        on.push(1 + rng.below(u64::try_from(servers).unwrap()));
    }
    let mut view = repository(id, &on);
    view.repository.replication_factor = u32::try_from(1 + rng.below(4)).unwrap();
    view.repository.bytes = ByteSize::from_i64(1 + rng.below(150));
    for entry in view.replicas.iter_mut().skip(1) {
        if rng.one_in(4) {
            entry.in_sync = false;
            entry.checksum = None;
        }
        entry.verified_at = if rng.one_in(3) { None } else { Some(Timestamp::EPOCH) };
    }
    view
}

/// Returns a random subset of goals with random priorities, since operators may change both.
pub(super) fn any_goals(rng: &mut SimRng) -> Vec<(Step, i32)> {
    let steps = [Step::Replicate, Step::Resync, Step::Verify, Step::Remove, Step::Move];
    let goal = |step| (!rng.one_in(6)).then(|| (step, i32::try_from(rng.below(1_000)).unwrap()));
    steps.into_iter().filter_map(goal).collect()
}
