//! Plans removals and purges.
//!
//! Planning rejects only removals that the database shows to be unsafe. The worker checks the other
//! replicas' agents again before it removes anything.

use super::{Planner, check_reachable, subject_missing};
use trued_model::attempt::Plan;
use trued_model::finding::{Deferral, Finding};
use trued_model::fleet::ReplicaState;
use trued_model::id::FileserverId;
use crate::file::Repair;
use crate::in_flight::InFlightLoad;
use crate::safety::check_removal;
use crate::view::FleetView;

impl Planner<'_> {
    /// Returns the fileserver of the finding's replica if the other replicas are sufficient. A
    /// removal in progress continues, because it was checked when it started.
    pub(super) fn removal_fileserver(&self) -> Result<FileserverId, Deferral> {
        let id = self.finding.subject.fileserver().ok_or_else(subject_missing)?;
        match self.repository.replica_on(id).ok_or_else(subject_missing)?.state {
            ReplicaState::Creating => return Err(subject_missing()),
            ReplicaState::Removing => {}
            ReplicaState::Live | ReplicaState::Leaving => check_removal(self.fleet, self.repository, id)?,
        }
        check_reachable(self.fleet, id)?;
        self.in_flight.limit_deferral(id).map_or(Ok(id), Err)
    }
}

/// Plans the purge of the quarantined replica named by the goal, or else of the replica at its
/// normal path. The repository may exist only as a tombstone.
pub(super) fn purge(
    finding: &Finding,
    repair: &Repair,
    fleet: &FleetView,
    in_flight: &dyn InFlightLoad,
) -> Result<Plan, Deferral> {
    let (Some(repository_id), Some(destination_id)) =
        (finding.subject.repository(), finding.subject.fileserver())
    else {
        return Err(subject_missing());
    };
    check_reachable(fleet, destination_id)?;
    if let Some(deferral) = in_flight.limit_deferral(destination_id) {
        return Err(deferral);
    }
    let bytes = finding.hints.bytes.unwrap_or(0).max(0);
    Ok(Plan {
        step: repair.step,
        repository_id: Some(repository_id),
        source_id: None,
        destination_id: Some(destination_id),
        bytes,
        deadline_ms: repair.deadline.for_bytes(bytes),
        bytes_per_second: 0,
        write_lock: false,
        path: finding.hints.path.clone(),
    })
}
