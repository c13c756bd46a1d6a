//! Operations that check whether fileservers can be stopped safely. Approval takes a maintenance
//! lease that later checks take into account.

use super::error::AdminError;
use super::fileservers::{find, record_audit};
use super::state::Admin;
use trued_api_types::{MaintenanceLeaseRequest, MaintenanceLeaseResponse, ReleaseLeaseRequest};
use trued_db::{fileservers, maintenance_leases};
use trued_model::DurationMs;
use trued_model::operator::Operator;

/// Maximum lease duration: one day.
const MAX_LEASE_DURATION: DurationMs = 24 * 3_600_000;

/// Requests a maintenance lease. An unsafe stop is reported in the response, not as an error.
///
/// # Errors
/// Fails if a fileserver does not exist, if the duration is out of range, or on a database error.
pub async fn request(
    admin: &Admin,
    operator: Operator,
    request: MaintenanceLeaseRequest,
) -> Result<MaintenanceLeaseResponse, AdminError> {
    if request.fileservers.is_empty() || !(1_000..=MAX_LEASE_DURATION).contains(&request.lease_ms) {
        return Err(AdminError::bad_request(
            "specify at least one fileserver and a duration between one second and one day",
        ));
    }
    let (mut ids, mut names) = (Vec::new(), Vec::new());
    for name in &request.fileservers {
        let fileserver = find(admin, name).await?;
        ids.push(fileserver.id);
        names.push(fileserver.name);
    }
    let lease_ms = if request.dry_run { 0 } else { request.lease_ms };
    let outcome = maintenance_leases::request(
        &admin.db,
        &ids,
        lease_ms,
        (&operator.name, request.reason.as_deref()),
    )
    .await?;
    let names = names.join(", ");
    if let Some(until) = outcome.until {
        let detail = serde_json::json!({ "until": until, "repositories": outcome.repositories });
        record_audit(
            admin,
            &operator,
            "fileserver.ok-to-stop",
            &names,
            request.reason.as_deref(),
            detail,
        )
        .await?;
    }
    let all = fileservers::all(&admin.db).await?;
    let name_of = |id| {
        all.iter().find(|fileserver| fileserver.id == id).map(|fileserver| fileserver.name.clone())
    };
    Ok(MaintenanceLeaseResponse {
        ok: outcome.below_quorum == 0,
        repositories: outcome.repositories,
        below_quorum: outcome.below_quorum,
        at_risk: outcome.at_quorum,
        stopped_by_others: outcome.reserved.into_iter().filter_map(name_of).collect(),
        until: outcome.until,
    })
}

/// Releases maintenance leases.
///
/// # Errors
/// Fails if a fileserver does not exist, or on a database error.
pub async fn release(
    admin: &Admin,
    operator: Operator,
    request: ReleaseLeaseRequest,
) -> Result<trued_api_types::ChangeResponse, AdminError> {
    let mut ids = Vec::new();
    for name in &request.fileservers {
        ids.push(find(admin, name).await?.id);
    }
    let released = maintenance_leases::release(&admin.db, &ids).await?;
    let names = request.fileservers.join(", ");
    if released > 0 {
        record_audit(admin, &operator, "fileserver.release", &names, None, serde_json::json!({}))
            .await?;
    }
    let message = if released > 0 {
        format!("{names}: maintenance lease released")
    } else {
        format!("{names}: no maintenance lease to release")
    };
    Ok(trued_api_types::ChangeResponse { message, changed: released > 0 })
}
