//! Plans a repair that runs an operator-supplied program.
//!
//! The finding gives the subject, and the repair file on the worker's machine gives the program.
//! The fileserver need not be reachable, since the program may be meant to handle that.

use super::subject_missing;
use trued_model::attempt::{Plan, Step};
use trued_model::finding::{Deferral, Finding};
use crate::Repair;
use crate::in_flight::InFlightLoad;
use crate::view::FleetView;

pub(super) fn plan(
    finding: &Finding,
    repair: &Repair,
    fleet: &FleetView,
    in_flight: &dyn InFlightLoad,
) -> Result<Plan, Deferral> {
    let (repository_id, destination_id) = (finding.subject.repository(), finding.subject.fileserver());
    let repository = repository_id.map(|id| fleet.repositories.get(&id).ok_or_else(subject_missing)).transpose()?;
    if let Some(id) = destination_id {
        fleet.fileservers.get(&id).ok_or_else(subject_missing)?;
        in_flight.limit_deferral(id).map_or(Ok(()), Err)?;
    }
    let size = repository.map_or(0, |view| view.repository.bytes.max(0));
    Ok(Plan {
        step: Step::Exec,
        repository_id,
        source_id: None,
        destination_id,
        bytes: 0,
        deadline_ms: repair.deadline.for_bytes(size),
        bytes_per_second: 0,
        write_lock: repository_id.is_some() && finding.ineffective >= repair.retry.lock_after,
        path: None,
    })
}
