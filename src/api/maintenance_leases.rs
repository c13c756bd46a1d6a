//! Endpoints that check whether fileservers can be stopped safely. Approval takes a maintenance
//! lease that later checks take into account.

use super::fileservers::{find, record_audit};
use super::error::{ApiResult, ApiError};
use super::types::{MaintenanceLeaseRequest, MaintenanceLeaseResponse, ReleaseLeaseRequest};
use super::state::ApiState;
use trued_db::{fileservers, maintenance_leases};
use trued_model::Millis;
use crate::auth::Authenticated;
use axum::Json;
use axum::extract::State;

/// Maximum lease duration: one day.
const MAX_LEASE_DURATION: Millis = 24 * 3_600_000;

/// `POST /api/v1/stops`: an unsafe stop is reported in the response, not as an error.
///
/// # Errors
/// Fails if a fileserver does not exist, if the duration is out of range, or on a database error.
pub async fn request(State(api): State<ApiState>, operator: Authenticated, Json(request): Json<MaintenanceLeaseRequest>) -> ApiResult<MaintenanceLeaseResponse> {
    if request.fileservers.is_empty() || !(1_000..=MAX_LEASE_DURATION).contains(&request.lease_ms) {
        return Err(ApiError::bad_request("specify at least one fileserver and a duration between one second and one day"));
    }
    let (mut ids, mut names) = (Vec::new(), Vec::new());
    for name in &request.fileservers {
        let fileserver = find(&api, name).await?;
        ids.push(fileserver.id);
        names.push(fileserver.name);
    }
    let lease_ms = if request.dry_run { 0 } else { request.lease_ms };
    let outcome = maintenance_leases::request(&api.db, &ids, lease_ms, (&operator.name, request.reason.as_deref())).await?;
    let names = names.join(", ");
    if let Some(until) = outcome.until {
        let detail = serde_json::json!({ "until": until, "repositories": outcome.repositories });
        record_audit(&api, &operator, "fileserver.ok-to-stop", &names, request.reason.as_deref(), detail).await?;
    }
    let all = fileservers::all(&api.db).await?;
    let name_of = |id| all.iter().find(|fileserver| fileserver.id == id).map(|fileserver| fileserver.name.clone());
    Ok(Json(MaintenanceLeaseResponse {
        ok: outcome.below_quorum == 0,
        repositories: outcome.repositories,
        below_quorum: outcome.below_quorum,
        at_risk: outcome.at_quorum,
        stopped_by_others: outcome.reserved.into_iter().filter_map(name_of).collect(),
        until: outcome.until,
    }))
}

/// `POST /api/v1/stops/release`
///
/// # Errors
/// Fails if a fileserver does not exist, or on a database error.
pub async fn release(
    State(api): State<ApiState>,
    operator: Authenticated,
    Json(request): Json<ReleaseLeaseRequest>,
) -> ApiResult<super::types::ChangeResponse> {
    let mut ids = Vec::new();
    for name in &request.fileservers {
        ids.push(find(&api, name).await?.id);
    }
    let released = maintenance_leases::release(&api.db, &ids).await?;
    let names = request.fileservers.join(", ");
    if released > 0 {
        record_audit(&api, &operator, "fileserver.release", &names, None, serde_json::json!({})).await?;
    }
    let message = if released > 0 {
        format!("{names}: maintenance lease released")
    } else {
        format!("{names}: no maintenance lease to release")
    };
    Ok(Json(super::types::ChangeResponse { message, changed: released > 0 }))
}
