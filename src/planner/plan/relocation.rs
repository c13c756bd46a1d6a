//! Chooses the destination of a replica move.

use super::{Planner, subject_missing};
use trued_model::finding::{Deferral, Finding};
use trued_model::fleet::ReplicaState;
use trued_model::id::FileserverId;
use crate::placement;

/// Evidence column that limits the destination's utilization, in hundredths of a percent, including
/// this replica and transfers in flight. It prevents rebalancing from oscillating.
const FILL_BELOW: &str = "fill_below";

impl Planner<'_> {
    /// Chooses the destination of a move: the goal's hint, else an unfinished replica that is still
    /// eligible, else a new placement.
    pub(super) fn move_destination(&self, seed: u64) -> Result<FileserverId, Deferral> {
        let moved_from = self.finding.subject.fileserver().ok_or_else(subject_missing)?;
        self.repository.replica_on(moved_from).filter(|replica| replica.state == ReplicaState::Live).ok_or_else(subject_missing)?;
        let (fleet, repository, in_flight) = (self.fleet, self.repository, self.in_flight);
        let bytes = self.finding.hints.bytes.unwrap_or(0).max(repository.repository.bytes);
        let constraints = (moved_from, fill_below(self.finding));
        let check = |id| placement::check_move_destination(fleet, repository, bytes, constraints, in_flight, id);
        if let Some(id) = self.finding.hints.destination_id {
            if repository.replica_on(id).is_some_and(|replica| replica.state != ReplicaState::Creating) {
                let causes = vec![("already storing the repository".to_owned(), 1)];
                return Err(Deferral::NoDestination { causes });
            }
            return check(id).and_then(|()| in_flight.limit_deferral(id).map_or(Ok(id), Err));
        }
        let unfinished = repository.replicas.iter().filter(|replica| replica.state == ReplicaState::Creating);
        match unfinished.map(|replica| replica.fileserver_id).find(|id| check(*id).is_ok()) {
            Some(id) => in_flight.limit_deferral(id).map_or(Ok(id), Err),
            None => placement::choose_move_destination(fleet, repository, bytes, constraints, in_flight, seed),
        }
    }
}

fn fill_below(finding: &Finding) -> Option<u128> {
    let value = finding.evidence.get(FILL_BELOW)?;
    value.as_i64().map(|fill| fill.max(0).unsigned_abs().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::attempt::Step;
    use trued_model::id::RepositoryId;
    use crate::plan::plan;
    use crate::testing::{replica_finding, fleet, repair, replica, repository};
    use crate::view::FleetView;

    /// Builds four racks, each with fileservers n and n + 4. The repository is on 1, 2 and 3.
    fn eight_fileservers() -> FleetView {
        let mut fleet = fleet(4, 8);
        fleet.repositories.insert(RepositoryId(1), repository(1, &[1, 2, 3]));
        fleet
    }

    fn move_from_first(below: Option<i64>) -> Finding {
        let mut finding = replica_finding(1, Step::Move, 1, 1);
        finding.evidence.extend(below.map(|below| (FILL_BELOW.to_owned(), below.into())));
        finding
    }

    fn destinations(fleet: &FleetView, finding: &Finding) -> Vec<i64> {
        let mut ids: Vec<i64> = (0..60)
            .filter_map(|seed| plan(finding, &repair(Step::Move), fleet, seed).ok())
            .filter_map(|plan| plan.destination_id)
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
        fleet.fileservers.get_mut(&FileserverId(4)).unwrap().disk_used = 280;
        fleet.fileservers.get_mut(&FileserverId(8)).unwrap().disk_used = 250;
        assert_eq!(destinations(&fleet, &finding), [8]);
        *fleet.arriving.slot(FileserverId(8)) = 45;
        assert_eq!(destinations(&fleet, &finding), [4], "incoming transfers count");
        *fleet.leaving.slot(FileserverId(8)) = 45;
        assert_eq!(destinations(&fleet, &finding), [8], "outgoing transfers count");
        for fileserver in fleet.fileservers.values_mut() {
            fileserver.disk_used = 400;
        }
        let deferral = plan(&finding, &repair(Step::Move), &fleet, 1).unwrap_err().to_string();
        assert_eq!(
            deferral,
            "no fileserver is eligible for the replica: 3 already storing the repository, 2 in a rack that has a replica, 3 above the target utilization"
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
        let mut from_second = replica_finding(1, Step::Move, 1, 2);
        from_second.evidence = move_from_first(None).evidence;
        assert_eq!(destinations(&two_racks, &from_second), [4, 6, 8]);
    }

    #[test]
    fn uses_hinted_destination_or_explains_why_not() {
        let mut finding = move_from_first(None);
        finding.hints.destination_id = Some(FileserverId(5));
        assert_eq!(destinations(&eight_fileservers(), &finding), [5]);
        finding.hints.destination_id = Some(FileserverId(6));
        let deferral = plan(&finding, &repair(Step::Move), &eight_fileservers(), 1).unwrap_err().to_string();
        assert_eq!(deferral, "no fileserver is eligible for the replica: 1 in a rack that has a replica");
    }

    #[test]
    fn reports_sizes_when_disks_are_full() {
        let mut fleet = eight_fileservers();
        for fileserver in fleet.fileservers.values_mut() {
            (fileserver.disk_used, fileserver.disk_free) = (895, 105);
        }
        let deferral = plan(&move_from_first(None), &repair(Step::Move), &fleet, 1);
        assert_eq!(deferral, Err(Deferral::NotEnoughSpace { needed: 10, placeable: 5 }));
    }

    #[test]
    fn resumes_unfinished_move_and_skips_non_live_replica() {
        let mut fleet = eight_fileservers();
        let view = fleet.repositories.get_mut(&RepositoryId(1)).unwrap();
        let mut unfinished = replica(1, 8);
        (unfinished.state, unfinished.in_sync, unfinished.checksum) = (ReplicaState::Creating, false, None);
        view.replicas.push(unfinished);
        assert_eq!(destinations(&fleet, &move_from_first(None)), [8]);
        fleet.repositories.get_mut(&RepositoryId(1)).unwrap().replicas[0].state = ReplicaState::Leaving;
        assert_eq!(destinations(&fleet, &move_from_first(None)), [0_i64; 0]);
    }
}
