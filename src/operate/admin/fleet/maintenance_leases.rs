//! Operations that check whether fileservers can be stopped safely. Success takes a maintenance
//! lease that later checks take into account.

use crate::change::{Change, changed, unchanged};
use crate::error::AdminError;
use crate::lookup::find_fileserver;
use crate::state::Admin;
use crate::validate::{MAX_REASON_BYTES, duration_within};
use serde_json::json;
use std::time::Duration;
use trued_api_types::{
    ChangeResponse, MaintenanceLease, MaintenanceLeaseRequest, MaintenanceLeaseResponse,
    ReleaseLeaseRequest,
};
use trued_db::topology::fileservers;
use trued_db::topology::maintenance_leases::{self, Requester};
use trued_model::audit::AuditAction;
use trued_model::fleet::{Health, Intent};
use trued_model::humanize::truncate;
use trued_model::operator::Operator;

const MIN_LEASE_DURATION: Duration = Duration::from_secs(1);
const MAX_LEASE_DURATION: Duration = Duration::from_hours(24);
const MAX_HOLDER_BYTES: usize = 64;

/// Requests a maintenance lease. An unsafe stop is reported in the response, not as an error.
pub async fn request(
    admin: &Admin,
    operator: Operator,
    request: MaintenanceLeaseRequest,
) -> Result<MaintenanceLeaseResponse, AdminError> {
    let lease = duration_within(request.lease_ms, MIN_LEASE_DURATION..=MAX_LEASE_DURATION);
    let Some(lease) = lease.filter(|_| !request.fileservers.is_empty()) else {
        return Err(AdminError::bad_request(
            "specify at least one fileserver and a duration between one second and one day",
        ));
    };

    let holder = request.holder.as_deref();
    if holder.is_some_and(|holder| holder.len() > MAX_HOLDER_BYTES) {
        return Err(AdminError::bad_request(format!(
            "the holder is longer than {MAX_HOLDER_BYTES} bytes"
        )));
    }

    let mut ids = Vec::new();
    let mut names = Vec::new();
    for name in &request.fileservers {
        let fileserver = find_fileserver(admin, name).await?;
        ids.push(fileserver.id);
        names.push(fileserver.name);
    }

    if let Some(holder) = holder.filter(|_| !request.dry_run) {
        let until = maintenance_leases::renew(&admin.db, &ids, lease, holder).await?;
        if until.is_some() {
            return Ok(MaintenanceLeaseResponse { ok: true, until, ..Default::default() });
        }
    }

    // A lease of zero only runs the check.
    let lease = if request.dry_run { Duration::ZERO } else { lease };
    let reason = request.reason.as_deref().map(|reason| truncate(reason, MAX_REASON_BYTES));
    let requester = Requester { actor: &operator.name, reason: reason.as_deref(), holder };
    let outcome = maintenance_leases::request(&admin.db, &ids, lease, requester).await?;

    if let Some(until) = outcome.until {
        let subject = names.join(", ");
        let detail = json!({ "until": until, "repositories": outcome.repositories });
        let change = Change::unconditional(&admin.db, &operator.name, request.reason.as_deref());
        change.record(AuditAction::FileserverOkToStop, &subject, detail).await?;
    }

    let all = fileservers::all(&admin.db).await?;
    let name_of = |id| {
        all.iter().find(|fileserver| fileserver.id == id).map(|fileserver| fileserver.name.clone())
    };
    let down = all
        .iter()
        .filter(|server| server.health != Health::Online && server.intent != Intent::Retire)
        .map(|server| server.name.clone())
        .collect();
    let taken_by = maintenance_leases::active(&admin.db)
        .await?
        .into_iter()
        .filter(|held| outcome.taken.contains(&held.fileserver_id))
        .map(|held| MaintenanceLease { until: held.until, by: held.actor, reason: held.reason })
        .collect();
    Ok(MaintenanceLeaseResponse {
        ok: outcome.below_quorum == 0 && outcome.taken.is_empty(),
        repositories: outcome.repositories,
        below_quorum: outcome.below_quorum,
        lacking_lfs: outcome.lacking_lfs,
        at_risk: outcome.at_quorum,
        stopped_by_others: outcome.reserved.into_iter().filter_map(name_of).collect(),
        taken: outcome.taken.into_iter().filter_map(name_of).collect(),
        taken_by,
        example: outcome.example,
        down,
        until: outcome.until,
    })
}

pub async fn release(
    admin: &Admin,
    operator: Operator,
    request: ReleaseLeaseRequest,
) -> Result<ChangeResponse, AdminError> {
    let mut ids = Vec::new();
    for name in &request.fileservers {
        ids.push(find_fileserver(admin, name).await?.id);
    }
    let released = maintenance_leases::release(&admin.db, &ids, request.holder.as_deref()).await?;
    let names = request.fileservers.join(", ");
    if released == 0 {
        return Ok(unchanged(format!("{names}: no maintenance lease to release")));
    }

    let change = Change::unconditional(&admin.db, &operator.name, request.reason.as_deref());
    change.record(AuditAction::FileserverRelease, &names, json!({})).await?;
    Ok(changed(format!("{names}: maintenance lease released")))
}
