//! Tests of the sources, destinations and deferrals that the planner chooses.

use trued_model::checksum::Checksum;
use trued_model::finding::Subject;
use trued_model::id::RepositoryId;
use trued_model::step::Step;
use trued_model::{Millis, Timestamp};

use super::*;
use crate::assignment::assign;
use crate::testing::{
    finding, fleet, repair, replica, replica_finding, repository, under_replicated,
};
use crate::view::FleetView;

mod forks;
mod lfs;
mod rules;
mod zones;

fn spread() -> Repair {
    crate::library::shipped().unwrap().get("spread").unwrap().clone()
}

fn fileserver_mut(fleet: &mut FleetView, id: i64) -> &mut Fileserver {
    fleet.fileservers.get_mut(&FileserverId(id)).unwrap()
}

fn fleet_with(racks: i64, fileservers: i64, view: RepositoryView) -> FleetView {
    let mut fleet = fleet(racks, fileservers);
    fleet.repositories.insert(view.repository.id, view);
    fleet
}

fn mark_stale(view: &mut RepositoryView, on: i64) {
    let replica = view.replicas.iter_mut().find(|entry| entry.fileserver_id.0 == on).unwrap();
    replica.in_sync = false;
    replica.checksum = Some(Checksum { key: 1, sum: [9; 32] });
}

#[test]
fn resyncs_from_least_loaded_healthy_replica() {
    let mut view = repository(1, &[1, 2, 3]);
    mark_stale(&mut view, 1);
    let mut fleet = fleet_with(3, 3, view);
    fileserver_mut(&mut fleet, 2).load = 900;
    let assignment =
        assign(&replica_finding(1, Step::Resync, 1, 1), &repair(Step::Resync), &fleet, 1).unwrap();
    assert_eq!(assignment.source_id, Some(FileserverId(3)));
    assert_eq!(assignment.destination_id, Some(FileserverId(1)));
    assert_eq!(assignment.bytes, ByteSize::new(10));
    assert_eq!(assignment.deadline_ms, Millis(60_000));
    assert!(!assignment.write_lock);
}

#[test]
fn unrecorded_repository_is_only_mended_in_place() {
    let mut view = repository(1, &[1, 2, 3]);
    view.repository.record_version = 0;
    mark_stale(&mut view, 1);
    let fleet = fleet_with(4, 4, view);
    let assigned = |step| assign(&replica_finding(1, step, 1, 1), &repair(step), &fleet, 1);
    assert!(assigned(Step::Resync).is_ok());
    for step in [Step::Replicate, Step::Move, Step::Remove, Step::Purge, Step::BackUp] {
        assert_eq!(assigned(step), Err(Deferral::Unrecorded));
    }
}

#[test]
fn resync_waits_while_the_disk_is_full() {
    let mut view = repository(1, &[1, 2, 3]);
    mark_stale(&mut view, 1);
    let mut fleet = fleet_with(3, 3, view);
    fileserver_mut(&mut fleet, 1).disk_state = DiskState::Full;
    let assigned =
        assign(&replica_finding(1, Step::Resync, 1, 1), &repair(Step::Resync), &fleet, 1);
    assert!(assigned.unwrap_err().to_string().contains("full disk"));
}

#[test]
fn source_must_be_healthy_and_reachable() {
    let mut view = repository(1, &[1, 2, 3, 4]);
    mark_stale(&mut view, 1);
    mark_stale(&mut view, 2);
    view.replicas[2].state = ReplicaState::Removing;
    let mut fleet = fleet_with(4, 4, view);
    let finding = replica_finding(1, Step::Resync, 1, 1);
    let assigned = |fleet: &FleetView| {
        assign(&finding, &repair(Step::Resync), fleet, 1).map(|assignment| assignment.source_id)
    };
    assert_eq!(assigned(&fleet), Ok(Some(FileserverId(4))));
    fileserver_mut(&mut fleet, 4).health = Health::Suspect;
    assert_eq!(assigned(&fleet), Err(Deferral::NoSource));
    fileserver_mut(&mut fleet, 4).health = Health::Online;
    fileserver_mut(&mut fleet, 4).empty_since = Some(Timestamp::from_millis(1));
    assert_eq!(assigned(&fleet), Err(Deferral::NoSource));
}

#[test]
fn in_sync_flag_without_checksum_is_not_a_source() {
    let mut view = repository(1, &[1, 2]);
    mark_stale(&mut view, 1);
    view.replicas[1].checksum = None;
    let fleet = fleet_with(3, 3, view);
    let finding = replica_finding(1, Step::Resync, 1, 1);
    assert_eq!(assign(&finding, &repair(Step::Resync), &fleet, 1), Err(Deferral::NoSource));
}

#[test]
fn restore_tries_each_reachable_replica_and_otherwise_places_a_new_one() {
    let mut fleet = fleet_with(4, 4, repository(1, &[1, 2, 3]));
    let destination = |fleet: &FleetView, tries| {
        let mut finding = finding(1, Step::Restore, Subject::Repository(RepositoryId(1)));
        finding.tries = tries;
        assign(&finding, &repair(Step::Restore), fleet, 1).unwrap().destination_id.unwrap().0
    };
    fileserver_mut(&mut fleet, 1).health = Health::Offline;
    assert_eq!([0, 1, 2].map(|tries| destination(&fleet, tries)), [2, 3, 2]);
    fileserver_mut(&mut fleet, 2).disk_state = DiskState::Full;
    fileserver_mut(&mut fleet, 3).empty_since = Some(Timestamp::from_millis(1));
    assert_eq!(destination(&fleet, 0), 4);
}

#[test]
fn prefers_evacuating_source_over_quiesced() {
    let mut fleet = fleet_with(4, 4, repository(1, &[1, 2]));
    fileserver_mut(&mut fleet, 1).intent = Intent::Quiesce;
    fileserver_mut(&mut fleet, 2).intent = Intent::Evacuate;
    fileserver_mut(&mut fleet, 2).counts_for_replication = false;
    fileserver_mut(&mut fleet, 2).load = 5_000;
    let source = |fleet: &FleetView| {
        assign(&under_replicated(1, 1), &repair(Step::Replicate), fleet, 1).unwrap().source_id
    };
    assert_eq!(source(&fleet), Some(FileserverId(2)));
    fileserver_mut(&mut fleet, 2).health = Health::Offline;
    assert_eq!(source(&fleet), Some(FileserverId(1)));
}

#[test]
fn deferral_names_unreachable_fileserver() {
    let mut fleet = fleet_with(3, 3, repository(1, &[1, 2, 3]));
    fileserver_mut(&mut fleet, 1).health = Health::Offline;
    for step in [Step::Resync, Step::Verify] {
        let result = assign(&replica_finding(1, step, 1, 1), &repair(step), &fleet, 1);
        assert_eq!(result, Err(Deferral::FileserverDown { fileserver: "fs-01".to_owned() }));
    }
}

#[test]
fn does_not_write_to_unconfirmed_empty_root() {
    let mut fleet = fleet_with(3, 3, repository(1, &[1, 2, 3]));
    fileserver_mut(&mut fleet, 1).empty_since = Some(Timestamp::from_millis(1));
    let result = assign(&replica_finding(1, Step::Resync, 1, 1), &repair(Step::Resync), &fleet, 1);
    assert!(matches!(result, Err(Deferral::NoDestination { .. })), "{result:?}");
}

#[test]
fn verify_needs_no_source_or_write_lock() {
    let fleet = fleet_with(3, 3, repository(1, &[1]));
    let mut finding = replica_finding(1, Step::Verify, 1, 1);
    finding.ineffective = 1_000;
    let assignment = assign(&finding, &repair(Step::Verify), &fleet, 1).unwrap();
    assert_eq!(assignment.source_id, None);
    assert_eq!(assignment.destination_id, Some(FileserverId(1)));
    assert!(!assignment.write_lock);
}

#[test]
fn takes_write_lock_after_ineffective_attempts() {
    let fleet = fleet_with(3, 3, repository(1, &[1, 2]));
    let mut finding = under_replicated(1, 1);
    for (ineffective, locks) in [(4, false), (5, true), (6, true)] {
        finding.ineffective = ineffective;
        assert_eq!(
            assign(&finding, &repair(Step::Replicate), &fleet, 1).unwrap().write_lock,
            locks
        );
    }
}

#[test]
fn resumes_unfinished_copy_if_still_eligible() {
    let mut view = repository(1, &[1, 2]);
    view.replicas.push(replica(1, 6));
    view.replicas[2].state = ReplicaState::Creating;
    let mut fleet = fleet_with(3, 9, view);
    let assignment_for = |fleet: &FleetView, seed| {
        assign(&under_replicated(1, 1), &repair(Step::Replicate), fleet, seed).unwrap()
    };
    assert!(
        (0..50).all(|seed| assignment_for(&fleet, seed).destination_id == Some(FileserverId(6)))
    );
    fileserver_mut(&mut fleet, 6).intent = Intent::Quiesce;
    assert!((0..50).all(|seed| matches!(
        assignment_for(&fleet, seed).destination_id,
        Some(FileserverId(3 | 9))
    )));
}

#[test]
fn unverified_source_is_last_resort() {
    let mut view = repository(1, &[1, 2]);
    view.replicas.push(replica(1, 6));
    view.replicas[2].state = ReplicaState::Creating;
    view.replicas[2].copied_from = Some(FileserverId(1));
    let mut fleet = fleet_with(3, 9, view);
    fileserver_mut(&mut fleet, 2).load = 900;
    let source = |fleet: &FleetView| {
        assign(&under_replicated(1, 1), &repair(Step::Replicate), fleet, 1).unwrap().source_id
    };
    assert_eq!(source(&fleet), Some(FileserverId(1)), "a copy resumes from its original source");
    let mark_unverified = |fleet: &mut FleetView, index: usize| {
        fleet.repositories.get_mut(&RepositoryId(1)).unwrap().replicas[index].verified_at = None;
    };
    mark_unverified(&mut fleet, 0);
    assert_eq!(source(&fleet), Some(FileserverId(2)));
    mark_unverified(&mut fleet, 1);
    assert_eq!(source(&fleet), Some(FileserverId(1)), "an unverified source is the last resort");
}

#[test]
fn abandons_unfinished_copy_in_occupied_rack() {
    let mut view = repository(1, &[1, 2]);
    view.replicas.push(replica(1, 4));
    view.replicas[2].state = ReplicaState::Creating;
    let fleet = fleet_with(3, 9, view);
    let assignment_for = |seed| {
        assign(&under_replicated(1, 1), &repair(Step::Replicate), &fleet, seed)
            .unwrap()
            .destination_id
            .unwrap()
    };
    assert!((0..50).all(|seed| assignment_for(seed).0 % 3 == 0), "rack 3 has no replica");
}

#[test]
fn spread_requires_better_diversity() {
    let fleet = fleet_with(2, 6, repository(1, &[1, 2, 3]));
    let finding = under_replicated(1, 1);
    assert!(assign(&finding, &repair(Step::Replicate), &fleet, 1).is_ok());
    assert_eq!(
        assign(&finding, &spread(), &fleet, 1).unwrap_err().to_string(),
        "no fileserver is eligible for the replica: 3 already storing the repository, 3 in a rack \
         that has a replica"
    );
}

#[test]
fn honours_source_and_destination_hints() {
    let mut fleet = fleet_with(3, 9, repository(1, &[1, 2]));
    let mut finding = under_replicated(1, 1);
    finding.hints.source_id = Some(FileserverId(2));
    finding.hints.destination_id = Some(FileserverId(9));
    let assigned = assign(&finding, &repair(Step::Replicate), &fleet, 1).unwrap();
    assert_eq!(assigned.source_id, Some(FileserverId(2)));
    assert_eq!(assigned.destination_id, Some(FileserverId(9)));
    fileserver_mut(&mut fleet, 9).health = Health::Offline;
    let result = assign(&finding, &repair(Step::Replicate), &fleet, 1);
    assert_eq!(
        result.unwrap_err().to_string(),
        "no fileserver is eligible for the replica: 1 not online"
    );
    finding.hints.destination_id = Some(FileserverId(1));
    let result = assign(&finding, &repair(Step::Replicate), &fleet, 1);
    assert_eq!(
        result.unwrap_err().to_string(),
        "no fileserver is eligible for the replica: 1 already storing the repository"
    );
}

#[test]
fn missing_subject_has_no_assignment() {
    let fleet = fleet_with(3, 3, repository(1, &[1]));
    for finding in [replica_finding(1, Step::Resync, 1, 2), replica_finding(1, Step::Resync, 7, 1)]
    {
        let result = assign(&finding, &repair(Step::Resync), &fleet, 1);
        assert!(matches!(result, Err(Deferral::NoDestination { .. })), "{result:?}");
    }
}

#[test]
fn push_recovery_assignment_names_no_fileserver() {
    let mut fleet = fleet_with(3, 3, repository(1, &[1, 2, 3]));
    fileserver_mut(&mut fleet, 1).health = Health::Offline;
    let finding = finding(1, Step::RecoverPush, Subject::Repository(RepositoryId(1)));
    let assigned = assign(&finding, &repair(Step::RecoverPush), &fleet, 1).unwrap();
    assert_eq!(assigned.repository_id, Some(RepositoryId(1)));
    assert_eq!(assigned.destination_id, None);
    assert!(!assigned.write_lock);
}

/// Builds four racks. Fileserver 1 is evacuating, and the replica on 2 is leaving after a move
/// to 4.
fn drained() -> FleetView {
    let mut view = repository(1, &[1, 2, 3, 4]);
    view.replicas[1].state = ReplicaState::Leaving;
    let mut fleet = fleet_with(4, 4, view);
    fileserver_mut(&mut fleet, 1).intent = Intent::Evacuate;
    fileserver_mut(&mut fleet, 1).counts_for_replication = false;
    fleet
}

#[test]
fn retains_leaving_replica_when_needed_again() {
    let mut fleet = drained();
    fileserver_mut(&mut fleet, 2).disk_used = ByteSize::new(1_000);
    fileserver_mut(&mut fleet, 2).disk_free = ByteSize::new(0);
    let assigned = assign(&under_replicated(1, 1), &repair(Step::Replicate), &fleet, 1).unwrap();
    assert_eq!(assigned.source_id, None);
    assert_eq!(assigned.destination_id, Some(FileserverId(2)));
    assert_eq!(assigned.bytes, ByteSize::ZERO);
    let moved = assign(&replica_finding(1, Step::Move, 1, 3), &repair(Step::Move), &fleet, 1);
    assert!(
        matches!(moved, Err(Deferral::NoDestination { .. })),
        "a move must not target it: {moved:?}"
    );
}

#[test]
fn does_not_retain_unsuitable_leaving_replica() {
    type Fault = fn(&mut FleetView, &mut Finding);
    let faults: [(&str, Fault); 7] = [
        ("out of sync", |fleet, _| {
            mark_stale(fleet.repositories.get_mut(&RepositoryId(1)).unwrap(), 2);
        }),
        ("removal in progress", |fleet, _| {
            fleet.repositories.get_mut(&RepositoryId(1)).unwrap().replicas[1].state =
                ReplicaState::Removing;
        }),
        ("fileserver evacuating", |fleet, _| fileserver_mut(fleet, 2).intent = Intent::Evacuate),
        ("fileserver does not count", |fleet, _| {
            fileserver_mut(fleet, 2).counts_for_replication = false;
        }),
        ("fileserver unreachable", |fleet, _| fileserver_mut(fleet, 2).health = Health::Suspect),
        ("another destination is hinted", |_, finding| {
            finding.hints.destination_id = Some(FileserverId(3));
        }),
        ("last replica", |_, finding| finding.priority_class = PriorityClass::LastReplica),
    ];
    for (label, inject) in faults {
        let mut fleet = drained();
        let mut finding = under_replicated(1, 1);
        inject(&mut fleet, &mut finding);
        let result = assign(&finding, &repair(Step::Replicate), &fleet, 1);
        assert!(matches!(result, Err(Deferral::NoDestination { .. })), "{label}: {result:?}");
    }
}

#[test]
fn prefers_new_rack_over_retaining_leaving_replica() {
    // Each rack has fileservers n and n + 3.
    let mut view = repository(1, &[1, 2, 4]);
    view.replicas[2].state = ReplicaState::Leaving;
    let mut fleet = fleet_with(3, 6, view);
    let finding = under_replicated(1, 1);
    let assigned = |fleet: &FleetView, finding: &Finding| {
        assign(finding, &repair(Step::Replicate), fleet, 1)
            .map(|assignment| assignment.destination_id.unwrap().0)
    };
    assert!(matches!(assigned(&fleet, &finding), Ok(3 | 6)), "rack 3 has no replica");
    for full in [3, 6] {
        fileserver_mut(&mut fleet, full).disk_used = ByteSize::new(1_000);
        fileserver_mut(&mut fleet, full).disk_free = ByteSize::new(0);
    }
    assert_eq!(assigned(&fleet, &finding), Ok(4), "as good as fileserver 5, and needs no copy");
    assert!(assign(&finding, &spread(), &fleet, 1).is_err(), "the repair requires a new rack");
}

/// Builds four racks, each with fileservers n and n + 4. The repository is on 1, 2 and 3.
fn eight_fileservers() -> FleetView {
    let mut fleet = fleet(4, 8);
    fleet.repositories.insert(RepositoryId(1), repository(1, &[1, 2, 3]));
    fleet
}

fn move_from_first(below: Option<u32>) -> Finding {
    let mut finding = replica_finding(1, Step::Move, 1, 1);
    finding.hints.utilization_limit = below;
    finding
}

fn destinations(fleet: &FleetView, finding: &Finding) -> Vec<i64> {
    let mut ids: Vec<i64> = (0..60)
        .filter_map(|seed| assign(finding, &repair(Step::Move), fleet, seed).ok())
        .filter_map(|assignment| assignment.destination_id)
        .map(|id| id.0)
        .collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

#[test]
fn moves_within_rack_or_to_unoccupied_rack() {
    assert_eq!(destinations(&eight_fileservers(), &move_from_first(None)), [4, 5, 8]);
}

#[test]
fn respects_utilization_limit_including_transfers() {
    let mut fleet = eight_fileservers();
    let finding = move_from_first(Some(3_000));
    fleet.fileservers.get_mut(&FileserverId(4)).unwrap().disk_used = ByteSize::new(280);
    fleet.fileservers.get_mut(&FileserverId(8)).unwrap().disk_used = ByteSize::new(250);
    assert_eq!(destinations(&fleet, &finding), [8]);
    *fleet.arriving.slot(FileserverId(8)) = ByteSize::new(45);
    assert_eq!(destinations(&fleet, &finding), [4], "incoming transfers count");
    *fleet.leaving.slot(FileserverId(8)) = ByteSize::new(45);
    assert_eq!(destinations(&fleet, &finding), [8], "outgoing transfers count");
    for fileserver in fleet.fileservers.values_mut() {
        fileserver.disk_used = ByteSize::new(400);
    }
    let deferral = assign(&finding, &repair(Step::Move), &fleet, 1).unwrap_err().to_string();
    assert_eq!(
        deferral,
        "no fileserver is eligible for the replica: 3 already storing the repository, 2 in a \
         rack that has a replica, 3 above the target utilization"
    );
}

#[test]
fn move_never_reduces_rack_diversity() {
    let mut two_racks = fleet(2, 8);
    two_racks.repositories.insert(RepositoryId(1), repository(1, &[1, 2, 3]));
    // Odd fileservers are in rack 1, which has two replicas. Either of them may move to either
    // rack.
    assert_eq!(destinations(&two_racks, &move_from_first(None)), [4, 5, 6, 7, 8]);
    // The only replica in rack 2 must stay in rack 2.
    let from_second = replica_finding(1, Step::Move, 1, 2);
    assert_eq!(destinations(&two_racks, &from_second), [4, 6, 8]);
}

#[test]
fn uses_hinted_destination_or_explains_why_not() {
    let mut finding = move_from_first(None);
    finding.hints.destination_id = Some(FileserverId(5));
    assert_eq!(destinations(&eight_fileservers(), &finding), [5]);
    finding.hints.destination_id = Some(FileserverId(6));
    let deferral =
        assign(&finding, &repair(Step::Move), &eight_fileservers(), 1).unwrap_err().to_string();
    assert_eq!(
        deferral,
        "no fileserver is eligible for the replica: 1 in a rack that has a replica"
    );
}

#[test]
fn moves_only_to_listed_destinations() {
    let mut finding = move_from_first(None);
    finding.hints.destination_ids = [5, 6, 8].map(FileserverId).into();
    assert_eq!(destinations(&eight_fileservers(), &finding), [5, 8]);
    finding.hints.destination_ids = vec![FileserverId(6)];
    assert_eq!(
        assign(&finding, &repair(Step::Move), &eight_fileservers(), 1).unwrap_err().to_string(),
        "no fileserver is eligible for the replica: 3 already storing the repository, 4 not among \
         the goal's destinations, 1 in a rack that has a replica"
    );
}

#[test]
fn reports_sizes_when_disks_are_full() {
    let mut fleet = eight_fileservers();
    for fileserver in fleet.fileservers.values_mut() {
        fileserver.disk_used = ByteSize::new(895);
        fileserver.disk_free = ByteSize::new(105);
    }
    let deferral = assign(&move_from_first(None), &repair(Step::Move), &fleet, 1);
    assert_eq!(
        deferral,
        Err(Deferral::NotEnoughSpace { needed: ByteSize::new(10), placeable: ByteSize::new(5) })
    );
}

#[test]
fn resumes_unfinished_move_and_skips_non_live_replica() {
    let mut fleet = eight_fileservers();
    let view = fleet.repositories.get_mut(&RepositoryId(1)).unwrap();
    let mut unfinished = replica(1, 8);
    unfinished.state = ReplicaState::Creating;
    unfinished.in_sync = false;
    unfinished.checksum = None;
    view.replicas.push(unfinished);
    assert_eq!(destinations(&fleet, &move_from_first(None)), [8]);
    fleet.repositories.get_mut(&RepositoryId(1)).unwrap().replicas[0].state = ReplicaState::Leaving;
    assert_eq!(destinations(&fleet, &move_from_first(None)), [0_i64; 0]);
}
