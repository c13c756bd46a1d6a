//! Orders replicas for a read. No I/O and no randomness: routers with the same view agree, so
//! the reads of a repository share one agent's fetch cache.

use crate::failure_detector::LocalHealth;
use std::cmp::Reverse;
use trued_db::serving::routing::ReadReplica;
use trued_model::fleet::{Health, Intent};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::rng::stable_hash;

/// A replica loses its place when it has this many more requests than the least loaded replica of
/// its class.
const SPILL_THRESHOLD: i64 = 8;

/// This router's current view of a fileserver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileserverSnapshot {
    /// Health as derived from this router's traffic.
    pub health: LocalHealth,
    /// Whether a request may be sent now. Probation allows one at a time.
    pub may_try: bool,
    /// This router's requests in flight to the fileserver.
    pub running: i64,
    /// Whether the fileserver recently reported that it is busy, or lost to backup requests.
    pub busy: bool,
    /// Load average in thousandths, if a heartbeat is newer than the database record.
    pub load_thousandths: Option<i64>,
}

/// The router's preferences for ordering replicas.
#[derive(Debug, Clone, Copy)]
pub struct ReadPreference<'a> {
    /// The router's rack.
    pub rack: &'a str,
    /// Load average, in thousandths, at which a fileserver is tried last.
    pub max_load_thousandths: i64,
    /// Groups of replica indexes chosen by routing rules, best first. Other replicas are not used.
    /// `None` stands for one group of all replicas.
    pub tiers: Option<&'a [Vec<usize>]>,
}

impl ReadPreference<'_> {
    /// Returns `None` if the routing rules exclude the replica with this index.
    fn tier_of(&self, index: usize) -> Option<usize> {
        match self.tiers {
            Some(tiers) => tiers.iter().position(|tier| tier.contains(&index)),
            None => Some(0),
        }
    }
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

/// Orders replicas: serving and not overloaded first, then by tier, then by same rack, then by
/// [`affinity`]. Replicas with much more load than others of equal health, tier and rack preference
/// follow those.
pub fn order(
    repository: RepositoryId,
    replicas: &[ReadReplica],
    snapshot: impl Fn(FileserverId) -> FileserverSnapshot,
    preference: ReadPreference<'_>,
) -> ReplicaOrder {
    let mut ranked = Vec::new();
    for (index, replica) in replicas.iter().enumerate() {
        if !replica.root_replaced
            && let Some(tier) = preference.tier_of(index)
        {
            let snapshot = snapshot(replica.fileserver);
            let load_thousandths = snapshot.load_thousandths.unwrap_or(replica.load);
            ranked.push(RankedReplica {
                class: classify(replica, &snapshot, load_thousandths, tier, preference),
                // One point of load average weighs as much as one of this router's requests.
                load_in_requests: snapshot.running.saturating_add(load_thousandths / 1_000),
                affinity: Reverse(affinity(repository, replica.fileserver)),
                index,
            });
        }
    }

    // This makes each class contiguous, with its least loaded replica first.
    ranked.sort_unstable();
    let mut order = ReplicaOrder::default();
    for members in ranked.chunk_by_mut(|left, right| left.class == right.class) {
        let least_load = members.first().map_or(0, |member| member.load_in_requests);
        members.sort_unstable_by_key(|member| {
            let spills = member.load_in_requests.saturating_sub(least_load) >= SPILL_THRESHOLD;
            // `None` sorts first, so affinity alone orders the replicas that do not spill.
            (spills.then_some(member.load_in_requests), member.affinity, member.index)
        });
        for member in &*members {
            if member.class.offline {
                order.last_resort.push(member.index);
            } else {
                order.preferred.push(member.index);
            }
        }
    }
    order
}

/// Returns the rendezvous hash of a replica. The highest is preferred. All routers and versions
/// must agree on it, or they fill several caches with the same responses.
pub fn affinity(repository: RepositoryId, fileserver: FileserverId) -> u64 {
    stable_hash(&format!("{}/{}", repository.0, fileserver.0))
}

/// The properties that outrank affinity, most important first. Lower is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ReplicaClass {
    offline: bool,
    deprioritized: bool,
    tier: usize,
    remote_rack: bool,
}

/// A readable replica. Sorts by class, then by load.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RankedReplica {
    class: ReplicaClass,
    /// This router's requests in flight, plus the whole points of load average.
    load_in_requests: i64,
    affinity: Reverse<u64>,
    index: usize,
}

fn classify(
    replica: &ReadReplica,
    snapshot: &FileserverSnapshot,
    load_thousandths: i64,
    tier: usize,
    preference: ReadPreference<'_>,
) -> ReplicaClass {
    ReplicaClass {
        offline: !snapshot.may_try,
        deprioritized: snapshot.busy
            || load_thousandths >= preference.max_load_thousandths
            || replica.intent != Intent::Serve
            || replica.health == Health::Offline,
        tier,
        remote_rack: preference.rack.is_empty() || replica.rack != preference.rack,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;
    use trued_model::fleet::ReplicaState;
    use trued_model::grant::Endpoint;

    const REPOSITORY: RepositoryId = RepositoryId(1);
    const IDLE: FileserverSnapshot = FileserverSnapshot {
        health: LocalHealth::Online,
        may_try: true,
        running: 0,
        busy: false,
        load_thousandths: None,
    };
    const PREFERENCE: ReadPreference<'_> =
        ReadPreference { rack: "r1", max_load_thousandths: 32_000, tiers: None };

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
        let order = order(REPOSITORY, replicas, snapshot, PREFERENCE);
        order.preferred.into_iter().map(|index| replicas[index].fileserver.0).collect()
    }

    #[test]
    fn prefers_local_rack_then_much_lower_load() {
        let mut replicas = [test_replica(1, "r2"), test_replica(2, "r3"), test_replica(3, "r1")];
        replicas[0].load = 8_000;
        replicas[2].load = 30_000;
        assert_eq!(preferred_ids(&replicas, |_| IDLE), [3, 2, 1]);
        let running = |id: FileserverId| FileserverSnapshot {
            running: if id.0 == 2 { 16 } else { 0 },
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
        assert_eq!(found[0], 3);
        assert_eq!(found.len(), 5);
    }

    #[test]
    fn offline_is_last_resort_and_empty_root_is_excluded() {
        let mut replicas = [test_replica(1, "r1"), test_replica(2, "r2"), test_replica(3, "r3")];
        replicas[2].root_replaced = true;
        let snapshot = |id: FileserverId| match id.0 {
            1 => FileserverSnapshot { health: LocalHealth::Offline, may_try: false, ..IDLE },
            _ => IDLE,
        };
        let order = order(REPOSITORY, &replicas, snapshot, PREFERENCE);
        assert_eq!(order, ReplicaOrder { preferred: vec![1], last_resort: vec![0] });
    }

    #[test]
    fn affinity_is_stable_and_spreads_repositories() {
        assert_eq!(affinity(REPOSITORY, FileserverId(1)), 0x13c_982d_7b75_7ad8);
        let replicas: Vec<_> = (1..=3).map(|id| test_replica(id, "r9")).collect();
        let mut counts = [0; 3];
        for id in 1..=3_000 {
            counts[order(RepositoryId(id), &replicas, |_| IDLE, PREFERENCE).preferred[0]] += 1;
        }
        assert!(counts.iter().all(|count| (900..1_100).contains(count)), "{counts:?}");
    }

    #[test]
    fn spills_in_affinity_order_at_eight_more_requests() {
        let mut replicas = [1, 2, 3].map(|id| test_replica(id, "r9"));
        let [first, second, third] = [3, 2, 1];
        for (loads, expected) in [
            ([0, 0, 0], [first, second, third]),
            ([9, 2, 2], [first, second, third]),
            ([8, 7, 0], [second, third, first]),
            ([9, 8, 0], [third, second, first]),
        ] {
            let running = |id: FileserverId| {
                let position = [first, second, third].iter().position(|other| *other == id.0);
                FileserverSnapshot { running: loads[position.unwrap()], ..IDLE }
            };
            assert_eq!(preferred_ids(&replicas, running), expected, "{loads:?}");
            replicas.rotate_left(1);
        }
    }

    #[test]
    fn an_idle_replica_of_another_class_causes_no_spill() {
        let replicas = [1, 2, 3].map(|id| test_replica(id, "r9"));
        let snapshot = |id: FileserverId| match id.0 {
            3 => FileserverSnapshot { running: 21, ..IDLE },
            2 => FileserverSnapshot { running: 20, ..IDLE },
            _ => FileserverSnapshot { may_try: false, ..IDLE },
        };
        assert_eq!(preferred_ids(&replicas, snapshot), [3, 2]);
    }

    #[test]
    fn tiers_outrank_rack_and_affinity_but_not_health() {
        let replicas = [test_replica(1, "r9"), test_replica(2, "r9"), test_replica(3, "r1")];
        let ids = |tiers: &[Vec<usize>], second: FileserverSnapshot| {
            let snapshot = |id: FileserverId| if id.0 == 2 { second } else { IDLE };
            let preference = ReadPreference { tiers: Some(tiers), ..PREFERENCE };
            let order = order(REPOSITORY, &replicas, snapshot, preference);
            order.preferred.iter().chain(&order.last_resort).map(|at| at + 1).collect::<Vec<_>>()
        };
        assert_eq!(ids(&[vec![0, 1], vec![2]], IDLE), [2, 1, 3]);
        assert_eq!(ids(&[vec![0]], IDLE), [1]);
        for unhealthy in [
            FileserverSnapshot { may_try: false, ..IDLE },
            FileserverSnapshot { busy: true, ..IDLE },
        ] {
            assert_eq!(ids(&[vec![1], vec![0, 2]], unhealthy), [3, 1, 2]);
        }
    }

    #[derive(Debug, Clone, Copy)]
    struct Condition {
        root_replaced: bool,
        quiesced: bool,
        may_try: bool,
        load: i64,
    }

    prop_compose! {
        fn condition()(
            root_replaced in any::<bool>(),
            quiesced in any::<bool>(),
            may_try in any::<bool>(),
            load in 0..64_000_i64,
        ) -> Condition {
            Condition { root_replaced, quiesced, may_try, load }
        }
    }

    proptest! {
        #[test]
        fn orders_each_readable_replica_once(
            states in prop::collection::vec(condition(), 0..8),
            id in any::<i64>(),
        ) {
            let replicas: Vec<_> = states.iter().zip(1..).map(|(state, id)| {
                let intent = if state.quiesced { Intent::Quiesce } else { Intent::Serve };
                ReadReplica { root_replaced: state.root_replaced, intent, ..test_replica(id, "r1") }
            }).collect();
            let snapshot = |id: FileserverId| {
                let Condition { may_try, load, .. } = states[usize::try_from(id.0 - 1).unwrap()];
                FileserverSnapshot { may_try, load_thousandths: Some(load), ..IDLE }
            };
            let order = order(RepositoryId(id), &replicas, snapshot, PREFERENCE);
            let ordered = order.preferred.iter().chain(&order.last_resort);
            let all: BTreeSet<_> = ordered.copied().collect();
            prop_assert_eq!(all.len(), order.preferred.len() + order.last_resort.len());
            let readable = (0..replicas.len()).filter(|at| !replicas[*at].root_replaced);
            prop_assert_eq!(all, readable.collect());
            let deprioritized: Vec<bool> = order.preferred.iter().map(|at| {
                states[*at].quiesced || states[*at].load >= PREFERENCE.max_load_thousandths
            }).collect();
            prop_assert!(deprioritized.is_sorted(), "{:?}", deprioritized);
        }
    }
}
