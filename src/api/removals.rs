//! Endpoints that remove, undelete and rename repositories.

use super::fileservers::with_audit;
use super::imports::check_repository_name;
use super::error::{ApiResult, ApiError};
use super::repositories::{fileservers_by_id, find};
use super::types::{ChangeResponse, QuarantinedReplicaDetails, RemoveRepositoryRequest, RenameRepositoryRequest, UndeleteRepositoryRequest};
use super::state::ApiState;
use trued_db::{quarantine, repositories};
use trued_model::humanize::format_count;
use trued_model::fleet::Repository;
use trued_model::id::RepositoryId;
use crate::auth::Authenticated;
use axum::Json;
use axum::extract::{Path, State};

/// `POST /api/v1/repositories/{name}/remove`
///
/// # Errors
/// Fails if the repository does not exist, if the reason is missing, or on a database error.
pub async fn remove(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<RemoveRepositoryRequest>,
) -> ApiResult<ChangeResponse> {
    if request.reason.trim().is_empty() {
        return Err(ApiError::bad_request("a reason is required to remove a repository"));
    }
    let repository = find(&api, &name).await?;
    if repository.removed_at.is_some() {
        return Err(ApiError::refused(format!("repository {} is already removed", repository.id)));
    }
    let replica_count = repositories::replicas_of(&api.db, &[repository.id]).await?.len();
    if request.dry_run {
        let message = format!(
            "repository {} ({}) would be removed: its {} would stop serving and be deleted after the retention period",
            repository.name,
            repository.id,
            format_count(replica_count, "copy")
        );
        return Ok(Json(ChangeResponse { message, changed: false }));
    }
    let detail = serde_json::json!({ "id": repository.id, "copies": replica_count });
    let db = with_audit(&api, &operator, "repo.remove", &repository.name, Some(&request.reason), detail);
    repositories::remove(&db, repository.id).await?;
    (api.hooks.deliver_markers)(repository.id).await;
    let message = format!(
        "repository {} ({}) is removed and its name is free; `trued repo undelete {}` restores it until its {} {} deleted",
        repository.name,
        repository.id,
        repository.id,
        format_count(replica_count, "copy"),
        if replica_count == 1 { "is" } else { "are" }
    );
    Ok(Json(ChangeResponse { message, changed: true }))
}

/// `POST /api/v1/repositories/{name}/undelete`
///
/// # Errors
/// Fails if no removed repository or more than one matches, the name is taken, no replica is left,
/// or on a database error.
pub async fn undelete(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<UndeleteRepositoryRequest>,
) -> ApiResult<ChangeResponse> {
    let repository = find_removed(&api, &name).await?;
    let new = request.name.as_deref().unwrap_or(&repository.name);
    check_repository_name(new)?;
    if request.dry_run {
        let message = format!("repository {} would be restored as {new}", repository.id);
        return Ok(Json(ChangeResponse { message, changed: false }));
    }
    let taken = repositories::by_name(&api.db, new).await?.is_some();
    let detail = serde_json::json!({ "id": repository.id, "was": repository.name });
    let db = with_audit(&api, &operator, "repo.undelete", new, request.reason.as_deref(), detail);
    repositories::undelete(&db, repository.id, new).await.map_err(|error| {
        let problem = ApiError::from(error);
        if taken { problem.hint("use --name to restore it under another name") } else { problem }
    })?;
    (api.hooks.deliver_markers)(repository.id).await;
    let message = format!("repository {} is restored as {new}; its replicas will be verified", repository.id);
    Ok(Json(ChangeResponse { message, changed: true }))
}

/// Finds a removed repository by ID or by an unambiguous former name.
async fn find_removed(api: &ApiState, name: &str) -> Result<Repository, ApiError> {
    let mut found = repositories::removed_by_name(&api.db, name).await?;
    if found.len() > 1 {
        let ids: Vec<_> = found.iter().map(|repository| repository.id.to_string()).collect();
        let message = format!("{} removed repositories were named {name:?}", found.len());
        return Err(ApiError::refused(message).hint(format!("specify one by ID: {}", ids.join(", "))));
    }
    if let Some(repository) = found.pop() {
        return Ok(repository);
    }
    if let Some(id) = name.parse().ok().map(RepositoryId)
        && let Some(repository) = removed_by_id(api, id).await?
    {
        return Ok(repository);
    }
    Err(ApiError::not_found(format!("no removed repository {name:?} found; it may have been purged"))
        .hint("`trued repo list --removed` lists the repositories that can be restored"))
}

/// Returns a removed repository with its former name.
///
/// # Errors
/// Fails on a database error.
pub async fn removed_by_id(api: &ApiState, id: RepositoryId) -> Result<Option<Repository>, ApiError> {
    let page = repositories::removed_page(&api.db, RepositoryId(id.0 - 1), 1).await?;
    Ok(page.into_iter().find(|repository| repository.id == id))
}

/// `PUT /api/v1/repositories/{name}/name`
///
/// # Errors
/// Fails if the repository does not exist, if the new name is invalid or taken, or on a database
/// error.
pub async fn rename(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<RenameRepositoryRequest>,
) -> ApiResult<ChangeResponse> {
    check_repository_name(&request.name)?;
    let repository = find(&api, &name).await?;
    if repository.name == request.name {
        let message = format!("repository {} already has that name", repository.id);
        return Ok(Json(ChangeResponse { message, changed: false }));
    }
    if request.dry_run {
        let message = format!("{} would be renamed to {}", repository.name, request.name);
        return Ok(Json(ChangeResponse { message, changed: false }));
    }
    let detail = serde_json::json!({ "id": repository.id, "was": repository.name, "is": request.name });
    let db = with_audit(&api, &operator, "repo.rename", &request.name, request.reason.as_deref(), detail);
    repositories::rename(&db, repository.id, &request.name).await?;
    Ok(Json(ChangeResponse { message: format!("{} renamed to {}", repository.name, request.name), changed: true }))
}

/// Returns the quarantined replicas of a repository, newest first.
///
/// # Errors
/// Fails on a database error.
pub async fn quarantined(api: &ApiState, id: RepositoryId) -> Result<Vec<QuarantinedReplicaDetails>, ApiError> {
    let fleet = fileservers_by_id(api).await?;
    let rows = quarantine::for_repositories(&api.db, &[id]).await?;
    let replicas = rows.into_iter().map(|row| QuarantinedReplicaDetails {
        fileserver: fleet
            .get(&row.fileserver_id)
            .map_or_else(|| row.fileserver_id.to_string(), |server| server.name.clone()),
        path: row.path,
        since: row.since,
        reason: row.reason,
        bytes: row.bytes,
    });
    Ok(replicas.collect())
}
