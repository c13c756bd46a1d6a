//! How well a repository's replicas are spread over zones and racks.
//!
//! Fewer pairs of replicas in one zone are better, and then fewer pairs in one rack. Racks without
//! a zone form one zone together, so in a fleet without zones only the racks matter.

use trued_model::fleet::Fileserver;

/// The number of other replicas that share a fileserver's zone and rack. Less is better, and the
/// zone is compared first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Crowding {
    pub zone: usize,
    pub rack: usize,
}

impl Crowding {
    /// Counts the fileservers in `replicas` that are near `server`, excluding `server` itself.
    pub(crate) fn of(server: &Fileserver, replicas: &[&Fileserver]) -> Self {
        let others = || replicas.iter().filter(|other| other.id != server.id);
        Self {
            zone: others().filter(|other| other.zone == server.zone).count(),
            rack: others().filter(|other| other.rack_id == server.rack_id).count(),
        }
    }
}

/// Returns the `count` replicas that remain after the most crowded ones are removed.
pub(crate) fn trimmed(mut replicas: Vec<&Fileserver>, count: usize) -> Vec<&Fileserver> {
    while replicas.len() > count {
        let worst = replicas.iter().max_by_key(|server| Crowding::of(server, &replicas));
        let worst = worst.map(|server| server.id);
        replicas.retain(|server| Some(server.id) != worst);
    }
    replicas
}

/// Returns whether diversity improves if a replica on `server` replaces one of `replicas`.
pub(crate) fn improves(server: &Fileserver, replicas: &[&Fileserver]) -> bool {
    let with_all = Crowding::of(server, replicas);
    replicas.iter().any(|replaced| {
        let after = Crowding {
            zone: with_all.zone.saturating_sub(usize::from(replaced.zone == server.zone)),
            rack: with_all.rack.saturating_sub(usize::from(replaced.rack_id == server.rack_id)),
        };
        after < Crowding::of(replaced, replicas)
    })
}
