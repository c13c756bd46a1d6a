//! Operations that remove, undelete and rename repositories.

use super::error::AdminError;
use super::fileservers::with_audit;
use super::imports::check_repository_name;
use super::repositories::{fileservers_by_id, find};
use super::state::Admin;
use trued_api_types::{
    ChangeResponse, QuarantinedReplicaDetails, RemoveRepositoryRequest, RenameRepositoryRequest,
    UndeleteRepositoryRequest,
};
use trued_db::{quarantine, repositories, route_leases};
use trued_model::fleet::Repository;
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::operator::Operator;

/// Removes a repository. It can be undeleted until it is purged.
///
/// # Errors
/// Fails if the repository does not exist, if the reason is missing, or on a database error.
pub async fn remove(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RemoveRepositoryRequest,
) -> Result<ChangeResponse, AdminError> {
    if request.reason.trim().is_empty() {
        return Err(AdminError::bad_request("a reason is required to remove a repository"));
    }
    let repository = find(admin, &name).await?;
    if repository.removed_at.is_some() {
        return Err(AdminError::refused(format!(
            "repository {} is already removed",
            repository.id
        )));
    }
    let replica_count = repositories::replicas_of(&admin.db, &[repository.id]).await?.len();
    if request.dry_run {
        let message = format!(
            "repository {} ({}) would be removed: its {} would stop serving and be deleted after \
             the retention period",
            repository.name,
            repository.id,
            format_count(replica_count, "replica")
        );
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "id": repository.id, "replicas": replica_count });
    let db = with_audit(
        admin,
        &operator,
        "repo.remove",
        &repository.name,
        Some(&request.reason),
        detail,
    );
    repositories::remove(&db, repository.id).await?;
    (admin.hooks.deliver_markers)(repository.id).await;
    route_leases::wait_for_outdated(&admin.db, repository.id).await;
    let message = format!(
        "repository {} ({}) is removed and its name is free; `trued repo undelete {}` restores it \
         until its {} {} deleted",
        repository.name,
        repository.id,
        repository.id,
        format_count(replica_count, "replica"),
        if replica_count == 1 { "is" } else { "are" }
    );
    Ok(ChangeResponse { message, changed: true })
}

/// Restores a removed repository.
///
/// # Errors
/// Fails if no removed repository or more than one matches, the name is taken, no replica is left,
/// or on a database error.
pub async fn undelete(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: UndeleteRepositoryRequest,
) -> Result<ChangeResponse, AdminError> {
    let repository = find_removed(admin, &name).await?;
    let new = request.name.as_deref().unwrap_or(&repository.name);
    check_repository_name(new)?;
    if request.dry_run {
        let message = format!("repository {} would be restored as {new}", repository.id);
        return Ok(ChangeResponse { message, changed: false });
    }
    let taken = repositories::by_name(&admin.db, new).await?.is_some();
    let detail = serde_json::json!({ "id": repository.id, "was": repository.name });
    let db = with_audit(admin, &operator, "repo.undelete", new, request.reason.as_deref(), detail);
    repositories::undelete(&db, repository.id, new).await.map_err(|error| {
        let problem = AdminError::from(error);
        if taken { problem.hint("use --name to restore it under another name") } else { problem }
    })?;
    (admin.hooks.deliver_markers)(repository.id).await;
    route_leases::wait_for_outdated(&admin.db, repository.id).await;
    let message =
        format!("repository {} is restored as {new}; its replicas will be verified", repository.id);
    Ok(ChangeResponse { message, changed: true })
}

/// Finds a removed repository by ID or by an unambiguous former name.
async fn find_removed(admin: &Admin, name: &str) -> Result<Repository, AdminError> {
    let mut found = repositories::removed_by_name(&admin.db, name).await?;
    if found.len() > 1 {
        let ids: Vec<_> = found.iter().map(|repository| repository.id.to_string()).collect();
        let message = format!("{} removed repositories were named {name:?}", found.len());
        return Err(
            AdminError::refused(message).hint(format!("specify one by ID: {}", ids.join(", ")))
        );
    }
    if let Some(repository) = found.pop() {
        return Ok(repository);
    }
    if let Some(id) = name.parse().ok().map(RepositoryId)
        && let Some(repository) = removed_by_id(admin, id).await?
    {
        return Ok(repository);
    }
    Err(AdminError::not_found(format!(
        "no removed repository {name:?} found; it may have been purged"
    ))
    .hint("`trued repo list --removed` lists the repositories that can be restored"))
}

/// Returns a removed repository with its former name.
///
/// # Errors
/// Fails on a database error.
pub async fn removed_by_id(
    admin: &Admin,
    id: RepositoryId,
) -> Result<Option<Repository>, AdminError> {
    let page = repositories::removed_page(&admin.db, RepositoryId(id.0 - 1), 1).await?;
    Ok(page.into_iter().find(|repository| repository.id == id))
}

/// Renames a repository.
///
/// # Errors
/// Fails if the repository does not exist, if the new name is invalid or taken, or on a database
/// error.
pub async fn rename(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RenameRepositoryRequest,
) -> Result<ChangeResponse, AdminError> {
    check_repository_name(&request.name)?;
    let repository = find(admin, &name).await?;
    if repository.name == request.name {
        let message = format!("repository {} already has that name", repository.id);
        return Ok(ChangeResponse { message, changed: false });
    }
    if request.dry_run {
        let message = format!("{} would be renamed to {}", repository.name, request.name);
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail =
        serde_json::json!({ "id": repository.id, "was": repository.name, "is": request.name });
    let db = with_audit(
        admin,
        &operator,
        "repo.rename",
        &request.name,
        request.reason.as_deref(),
        detail,
    );
    repositories::rename(&db, repository.id, &request.name).await?;
    route_leases::wait_for_outdated(&admin.db, repository.id).await;
    Ok(ChangeResponse {
        message: format!("{} renamed to {}", repository.name, request.name),
        changed: true,
    })
}

/// Returns the quarantined replicas of a repository, newest first.
///
/// # Errors
/// Fails on a database error.
pub async fn quarantined(
    admin: &Admin,
    id: RepositoryId,
) -> Result<Vec<QuarantinedReplicaDetails>, AdminError> {
    let fleet = fileservers_by_id(admin).await?;
    let rows = quarantine::for_repositories(&admin.db, &[id]).await?;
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
