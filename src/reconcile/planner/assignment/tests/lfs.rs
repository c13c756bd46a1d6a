//! Tests of assignments for a repository whose replicas store LFS objects.

use super::rules::additions;
use super::*;

const GIT: ByteSize = ByteSize::mib(1);
const LFS: ByteSize = ByteSize::mib(50 << 10);

/// Builds four racks of one large fileserver, and a repository on fileservers 1 and 2.
fn fleet_with_lfs() -> FleetView {
    let mut view = repository(1, &[1, 2]);
    view.repository.bytes = GIT;
    let mut fleet = fleet_with(4, 4, view);
    fleet.lfs_sizes.insert(RepositoryId(1), LFS);
    for fileserver in fleet.fileservers.values_mut() {
        fileserver.capacity = ByteSize::mib(1 << 20);
        fileserver.disk_free = fileserver.capacity;
    }
    fleet
}

#[test]
fn destination_needs_room_for_git_data_and_objects() {
    let mut fleet = fleet_with_lfs();
    fileserver_mut(&mut fleet, 3).disk_free = LFS;
    assert_eq!(additions(&fleet), ["4"]);
    fileserver_mut(&mut fleet, 4).disk_free = LFS;
    let refused = assign(&under_replicated(1, 1), &repair(Step::Replicate), &fleet, 1);
    assert!(matches!(refused, Err(Deferral::NotEnoughSpace { .. })), "{refused:?}");
}

#[test]
fn only_steps_that_handle_the_objects_count_them() {
    let fleet = fleet_with_lfs();
    for (finding, step, expected) in [
        (under_replicated(1, 1), Step::Replicate, GIT + LFS),
        (replica_finding(1, Step::Move, 1, 1), Step::Move, GIT + LFS),
        (replica_finding(1, Step::Resync, 1, 1), Step::Resync, GIT),
        (replica_finding(1, Step::Repack, 1, 1), Step::Repack, GIT),
    ] {
        let repair = repair(step);
        let assignment = assign(&finding, &repair, &fleet, 1).unwrap();
        assert_eq!(assignment.bytes, expected, "{step:?}");
        assert_eq!(assignment.deadline_ms.to_duration(), repair.deadline.for_bytes(expected));
    }
}
