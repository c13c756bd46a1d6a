//! Endpoint that makes one replica authoritative when automatic recovery cannot decide. It only
//! records the request; a worker calls the agents.

use super::fileservers::with_audit;
use super::error::{ApiResult, ApiError};
use super::repositories::find;
use super::types::{AdoptReplicaRequest, ChangeResponse};
use super::state::ApiState;
use trued_db::{fileservers, pushes, repositories};
use trued_model::fleet::ReplicaState;
use crate::auth::Authenticated;
use axum::Json;
use axum::extract::{Path, State};

/// `POST /api/v1/repositories/{name}/adopt`
///
/// # Errors
/// Fails if the repository, fileserver or replica does not exist, if the reason is missing, or on a
/// database error.
pub async fn adopt(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<AdoptReplicaRequest>,
) -> ApiResult<ChangeResponse> {
    if request.reason.trim().is_empty() {
        return Err(ApiError::bad_request("a reason is required to adopt a replica"));
    }
    let repository = find(&api, &name).await?;
    if repository.removed_at.is_some() {
        return Err(ApiError::refused(format!("repository {} was removed", repository.id)));
    }
    let all = fileservers::all(&api.db).await?;
    let from = all.iter().find(|fileserver| fileserver.name == request.from);
    let from = from.ok_or_else(|| ApiError::refused(format!("fileserver {} not found", request.from)))?;
    let replicas = repositories::replicas_of(&api.db, &[repository.id]).await?;
    let is_readable = |state| matches!(state, ReplicaState::Live | ReplicaState::Leaving);
    if !replicas.iter().any(|replica| replica.fileserver_id == from.id && is_readable(replica.state)) {
        return Err(ApiError::refused(format!("{} has no replica of {} to adopt", from.name, repository.name)));
    }
    if request.dry_run {
        let message = format!(
            "{}'s replica of {} would become authoritative; the other replicas would be resynced to it and their ref lists saved",
            from.name, repository.name
        );
        return Ok(Json(ChangeResponse { message, changed: false }));
    }
    let detail = serde_json::json!({ "id": repository.id, "from": from.name, "version": repository.version });
    let db = with_audit(&api, &operator, "repo.adopt", &repository.name, Some(&request.reason), detail);
    pushes::request_adoption(&db, repository.id, from.id).await?;
    (api.hooks.evaluate)(&["writes-settle".to_owned()]);
    let message = format!(
        "{}'s replica of {} will become authoritative after a worker fences all replicas; `trued why {}` shows the result",
        from.name, repository.name, repository.name
    );
    Ok(Json(ChangeResponse { message, changed: true }))
}
