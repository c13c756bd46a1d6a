//! Operation that makes one replica authoritative when automatic recovery cannot decide. It only
//! records the request; a worker calls the agents.

use super::error::AdminError;
use super::fileservers::with_audit;
use super::repositories::find;
use super::state::Admin;
use trued_api_types::{AdoptReplicaRequest, ChangeResponse};
use trued_db::{fileservers, pushes, repositories};
use trued_model::fleet::ReplicaState;
use trued_model::goal::GoalEvent;
use trued_model::operator::Operator;

/// Makes one replica authoritative.
///
/// # Errors
/// Fails if the repository, fileserver or replica does not exist, if the reason is missing, or on a
/// database error.
pub async fn adopt(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: AdoptReplicaRequest,
) -> Result<ChangeResponse, AdminError> {
    if request.reason.trim().is_empty() {
        return Err(AdminError::bad_request("a reason is required to adopt a replica"));
    }
    let repository = find(admin, &name).await?;
    if repository.removed_at.is_some() {
        return Err(AdminError::refused(format!("repository {} was removed", repository.id)));
    }
    let all = fileservers::all(&admin.db).await?;
    let from = all.iter().find(|fileserver| fileserver.name == request.from);
    let from =
        from.ok_or_else(|| AdminError::refused(format!("fileserver {} not found", request.from)))?;
    let replicas = repositories::replicas_of(&admin.db, &[repository.id]).await?;
    let is_readable = |state| matches!(state, ReplicaState::Live | ReplicaState::Leaving);
    if !replicas
        .iter()
        .any(|replica| replica.fileserver_id == from.id && is_readable(replica.state))
    {
        return Err(AdminError::refused(format!(
            "{} has no replica of {} to adopt",
            from.name, repository.name
        )));
    }
    if request.dry_run {
        let message = format!(
            "{}'s replica of {} would become authoritative; the other replicas would be resynced \
             to it and their ref lists saved",
            from.name, repository.name
        );
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "id": repository.id, "from": from.name, "version": repository.version });
    let db =
        with_audit(admin, &operator, "repo.adopt", &repository.name, Some(&request.reason), detail);
    pushes::request_adoption(&db, repository.id, from.id).await?;
    (admin.hooks.raise)(GoalEvent::AdoptionRequested);
    let message = format!(
        "{}'s replica of {} will become authoritative after a worker fences all replicas; `trued \
         why {}` shows the result",
        from.name, repository.name, repository.name
    );
    Ok(ChangeResponse { message, changed: true })
}
