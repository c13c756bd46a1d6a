//! Orders replicas for a read. No I/O, and the random number generator is an argument.

use crate::health_tracker::LocalHealth;
use trued_db::routing::ReadReplica;
use trued_model::fleet::{Health, Intent};
use trued_model::id::FileserverId;
use trued_model::rng::Rng;

/// This router's current view of a fileserver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileserverSnapshot {
    /// Health as derived from this router's traffic.
    pub health: LocalHealth,
    /// Whether a request may be sent now. Probation allows one at a time.
    pub may_try: bool,
    /// This router's requests in flight to the fileserver.
    pub running: i64,
    /// Whether the fileserver recently reported that it is busy.
    pub busy: bool,
    /// Load average in thousandths, if a heartbeat is newer than the database record.
    pub load: Option<i64>,
}

/// The router's preferences for ordering replicas.
#[derive(Debug, Clone, Copy)]
pub struct ReadPreference<'a> {
    /// The router's rack.
    pub rack: &'a str,
    /// Load average, in thousandths, at which a fileserver is tried last.
    pub max_load_average: i64,
}

/// Indexes into the replicas passed to [`order`], best first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaOrder {
    /// Replicas to try first.
    pub preferred: Vec<usize>,
    /// Replicas that this router has marked offline. They are tried after all others fail, because
    /// the mark may be out of date.
    pub last_resort: Vec<usize>,
}

/// Orders replicas: serving and not overloaded first, then by same rack, then by load, then
/// randomly.
pub fn order(
    replicas: &[ReadReplica],
    snapshot: impl Fn(FileserverId) -> FileserverSnapshot,
    preference: ReadPreference<'_>,
    rng: &Rng,
) -> ReplicaOrder {
    let readable = replicas.iter().enumerate().filter(|(_, replica)| !replica.root_replaced);
    let mut ranked: Vec<_> = readable
        .map(|(index, replica)| {
            let snapshot = snapshot(replica.fileserver);
            (rank(replica, &snapshot, preference), rng.next(), index, snapshot.may_try)
        })
        .collect();
    ranked.sort_unstable();
    let mut order = ReplicaOrder::default();
    for (.., index, may_try) in ranked {
        if may_try { order.preferred.push(index) } else { order.last_resort.push(index) }
    }
    order
}

/// Returns a sort key. Lower is better.
fn rank(
    replica: &ReadReplica,
    snapshot: &FileserverSnapshot,
    preference: ReadPreference<'_>,
) -> (bool, bool, i64) {
    let load = snapshot.load.unwrap_or(replica.load);
    let deprioritized = snapshot.busy
        || load >= preference.max_load_average
        || replica.intent != Intent::Serve
        || replica.health == Health::Offline;
    let remote_rack = preference.rack.is_empty() || replica.rack != preference.rack;
    // One point of load average weighs as much as one of this router's requests.
    (deprioritized, remote_rack, snapshot.running.saturating_add(load / 1_000))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;
    use trued_model::fleet::ReplicaState;
    use trued_model::grant::Endpoint;
    use trued_model::rng::Rng;

    const IDLE: FileserverSnapshot = FileserverSnapshot {
        health: LocalHealth::Online,
        may_try: true,
        running: 0,
        busy: false,
        load: None,
    };
    const PREFERENCE: ReadPreference<'_> = ReadPreference { rack: "r1", max_load_average: 32_000 };

    pub(crate) fn test_replica(id: i64, rack: &str) -> ReadReplica {
        ReadReplica {
            fileserver: FileserverId(id),
            endpoint: Endpoint { name: format!("fs-{id}"), url: String::new(), keys: Vec::new() },
            rack: rack.to_owned(),
            intent: Intent::Serve,
            health: Health::Online,
            root_replaced: false,
            load: 0,
            state: ReplicaState::Live,
        }
    }

    fn preferred_ids(
        replicas: &[ReadReplica],
        snapshot: impl Fn(FileserverId) -> FileserverSnapshot,
    ) -> Vec<i64> {
        let order = order(replicas, snapshot, PREFERENCE, &Rng::new(1));
        order.preferred.into_iter().map(|index| replicas[index].fileserver.0).collect()
    }

    #[test]
    fn prefers_local_rack_then_lowest_load() {
        let mut replicas = [test_replica(1, "r2"), test_replica(2, "r3"), test_replica(3, "r1")];
        replicas[0].load = 5_000;
        replicas[2].load = 30_000;
        assert_eq!(preferred_ids(&replicas, |_| IDLE), [3, 2, 1]);
        let running = |id: FileserverId| FileserverSnapshot {
            running: if id.0 == 2 { 9 } else { 0 },
            ..IDLE
        };
        assert_eq!(preferred_ids(&replicas, running), [3, 1, 2]);
    }

    #[test]
    fn overloaded_and_draining_fileservers_come_last() {
        let mut replicas = [
            test_replica(1, "r1"),
            test_replica(2, "r1"),
            test_replica(3, "r2"),
            test_replica(4, "r1"),
            test_replica(5, "r1"),
        ];
        replicas[0].load = 32_000;
        replicas[1].intent = Intent::Quiesce;
        replicas[3].intent = Intent::Evacuate;
        let busy = |id: FileserverId| FileserverSnapshot { busy: id.0 == 5, ..IDLE };
        let found = preferred_ids(&replicas, busy);
        assert_eq!((found[0], found.len()), (3, 5));
    }

    #[test]
    fn offline_is_last_resort_and_empty_root_is_excluded() {
        let mut replicas = [test_replica(1, "r1"), test_replica(2, "r2"), test_replica(3, "r3")];
        replicas[2].root_replaced = true;
        let snapshot = |id: FileserverId| match id.0 {
            1 => FileserverSnapshot { health: LocalHealth::Offline, may_try: false, ..IDLE },
            _ => IDLE,
        };
        let order = order(&replicas, snapshot, PREFERENCE, &Rng::new(1));
        assert_eq!(order, ReplicaOrder { preferred: vec![1], last_resort: vec![0] });
    }

    #[test]
    fn breaks_ties_randomly() {
        let replicas: Vec<_> = (1..=3).map(|id| test_replica(id, "r9")).collect();
        let rng = Rng::new(7);
        let first: BTreeSet<_> =
            (0..60).map(|_| order(&replicas, |_| IDLE, PREFERENCE, &rng).preferred[0]).collect();
        assert_eq!(first.len(), 3, "every replica must be first at least once");
    }

    proptest! {
        #[test]
        fn orders_each_readable_replica_once(
            states in prop::collection::vec((any::<bool>(), any::<bool>(), any::<bool>(), 0..64_000_i64), 0..8),
            seed in any::<u64>(),
        ) {
            let replicas: Vec<_> = states.iter().zip(1..).map(|((empty, quiesced, ..), id)| {
                let intent = if *quiesced { Intent::Quiesce } else { Intent::Serve };
                ReadReplica { root_replaced: *empty, intent, ..test_replica(id, "r1") }
            }).collect();
            let snapshot = |id: FileserverId| {
                let (.., may_try, load) = states[usize::try_from(id.0 - 1).unwrap()];
                FileserverSnapshot { may_try, load: Some(load), ..IDLE }
            };
            let order = order(&replicas, snapshot, PREFERENCE, &Rng::new(seed));
            let all: BTreeSet<_> = order.preferred.iter().chain(&order.last_resort).copied().collect();
            prop_assert_eq!(all.len(), order.preferred.len() + order.last_resort.len());
            prop_assert_eq!(all, (0..replicas.len()).filter(|at| !replicas[*at].root_replaced).collect());
            let deprioritized: Vec<bool> = order.preferred.iter().map(|at| {
                replicas[*at].intent != Intent::Serve || states[*at].3 >= PREFERENCE.max_load_average
            }).collect();
            prop_assert!(deprioritized.is_sorted(), "{:?}", deprioritized);
        }
    }
}
