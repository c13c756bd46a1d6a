//! Safety checks for removing a replica, based on database state. No I/O.
//!
//! The *other* replicas must meet the replication factor. Each must be countable, verified,
//! reachable and have the authoritative checksum. This check runs during planning, and the worker
//! confirms with those replicas' agents before changing anything.

use super::view::{FleetView, RepositoryView, is_available};
use trued_model::finding::Deferral;
use trued_model::fleet::{Replica, ReplicaState, quorum};
use trued_model::id::FileserverId;

/// Returns whether a replica counts towards the safe removal of another: it must be live,
/// countable, verified and healthy.
pub fn is_verified_healthy(
    fleet: &FleetView,
    repository: &RepositoryView,
    replica: &Replica,
) -> bool {
    replica.state == ReplicaState::Live
        && repository.is_authoritative(replica)
        && replica.verified_at.is_some()
        && fleet
            .fileservers
            .get(&replica.fileserver_id)
            .is_some_and(|fileserver| fileserver.counts_for_replication && is_available(fileserver))
}

/// Checks whether the replica on a fileserver can be removed safely.
pub fn check_removal(
    fleet: &FleetView,
    repository: &RepositoryView,
    from: FileserverId,
) -> Result<(), Deferral> {
    let others = repository.replicas.iter().filter(|replica| replica.fileserver_id != from);
    let healthy = others.filter(|replica| is_verified_healthy(fleet, repository, replica)).count();
    let healthy = u32::try_from(healthy).unwrap_or(u32::MAX);
    let replication_factor = repository.repository.replication_factor;
    if healthy < quorum(repository.repository.voter_count) {
        return Err(Deferral::QuorumAtRisk);
    }
    if healthy < replication_factor {
        return Err(Deferral::ReplicaNeeded { others: healthy, replication_factor });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{fleet, repository};
    use trued_model::Timestamp;
    use trued_model::checksum::Checksum;
    use trued_model::fleet::{Health, Intent};

    /// Builds five fileservers and four replicas with replication factor 3. The replica on
    /// fileserver 5 is to be removed.
    fn fixture() -> (FleetView, RepositoryView) {
        (fleet(5, 5), repository(1, &[1, 2, 3, 5]))
    }

    const TO_REMOVE: FileserverId = FileserverId(5);

    #[test]
    fn removal_requires_enough_healthy_replicas() {
        let (fleet, view) = fixture();
        assert_eq!(check_removal(&fleet, &view, TO_REMOVE), Ok(()));
        let two = repository(1, &[1, 2, 5]);
        assert_eq!(
            check_removal(&fleet, &two, TO_REMOVE),
            Err(Deferral::ReplicaNeeded { others: 2, replication_factor: 3 })
        );
        let one = repository(1, &[1, 5]);
        assert_eq!(check_removal(&fleet, &one, TO_REMOVE), Err(Deferral::QuorumAtRisk));
    }

    #[test]
    fn any_fault_in_remaining_replica_blocks_removal() {
        type Fault = fn(&mut FleetView, &mut RepositoryView);
        let faults: [(&str, Fault); 9] = [
            ("leaving", |_, view| view.replicas[0].state = ReplicaState::Leaving),
            ("being created", |_, view| view.replicas[0].state = ReplicaState::Creating),
            ("being removed", |_, view| view.replicas[0].state = ReplicaState::Removing),
            ("out of sync", |_, view| view.replicas[0].in_sync = false),
            ("different checksum", |_, view| {
                view.replicas[0].checksum = Some(Checksum { key: 1, sum: [9; 32] });
            }),
            ("never verified", |_, view| view.replicas[0].verified_at = None),
            ("on a fileserver that does not count", |fleet, _| {
                fileserver_mut(fleet, 1).counts_for_replication = false;
            }),
            ("on an unreachable fileserver", |fleet, _| {
                fileserver_mut(fleet, 1).health = Health::Suspect;
            }),
            ("on an empty root", |fleet, _| {
                fileserver_mut(fleet, 1).empty_since = Some(Timestamp::from_millis(1));
            }),
        ];
        for (name, inject) in faults {
            let (mut fleet, mut view) = fixture();
            inject(&mut fleet, &mut view);
            assert!(check_removal(&fleet, &view, TO_REMOVE).is_err(), "{name}");
        }
    }

    #[test]
    fn replicas_on_quiesced_fileserver_count() {
        let (mut fleet, view) = fixture();
        fileserver_mut(&mut fleet, 1).intent = Intent::Quiesce;
        assert_eq!(check_removal(&fleet, &view, TO_REMOVE), Ok(()));
    }

    fn fileserver_mut(fleet: &mut FleetView, id: i64) -> &mut trued_model::fleet::Fileserver {
        fleet.fileservers.get_mut(&FileserverId(id)).unwrap()
    }
}
