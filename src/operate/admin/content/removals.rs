//! Operations that remove, undelete and rename repositories.

use crate::change::{Change, changed, unchanged};
use crate::content::strict_rules::{self, Proposed};
use crate::content::{forks, recovery};
use crate::error::{AdminError, check_role};
use crate::gate;
use crate::lookup::{find_repository, removed_repository};
use crate::state::Admin;
use crate::validate::reason;
use trued_api_types::{
    ChangeResponse, RemoveRepositoryRequest, RenameRepositoryRequest, UndeleteRepositoryRequest,
};
use trued_db::DatabaseError;
use trued_db::storage::repositories;
use trued_goals::session::Assumption;
use trued_model::fleet::Repository;
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::write_gate::{Remove, Rename, Undelete};

/// Removes a repository. It can be undeleted until it is purged.
pub async fn remove(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RemoveRepositoryRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    let repository = find_repository(admin, &name).await?;
    let permit = gate::permit(admin, &operator, Remove, repository.id).await?;
    let replica_count = repositories::replicas_of(&admin.db, &[repository.id]).await?.len();
    let forks = forks::notice(admin, repository.id).await?;

    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = format!(
        "repository {} ({}) would be removed: its {} would stop serving and be deleted after \
         the retention period{forks}",
        repository.name,
        repository.id,
        format_count(replica_count, "replica")
    );
    let write = async {
        change.requester().remove(permit, &repository.name).await?;
        let unstored = recovery::store_record(admin, repository.id).await?;
        let message = format!(
            "repository {} ({}) is removed and its name is free; `trued repo undelete {}` restores \
             it until its {} {} deleted{unstored}{forks}",
            repository.name,
            repository.id,
            repository.id,
            format_count(replica_count, "replica"),
            if replica_count == 1 { "is" } else { "are" }
        );
        Ok(changed(message))
    };
    change.apply(preview, write).await
}

/// Restores a removed repository.
pub async fn undelete(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: UndeleteRepositoryRequest,
) -> Result<ChangeResponse, AdminError> {
    // Like a rename, a new name changes who can read the repository.
    if request.name.is_some() {
        check_role(&operator, OperatorRole::Admin)?;
    }
    let repository = find_removed(admin, &name).await?;
    let new_name = request.name.as_deref().unwrap_or(&repository.name);
    let write = if new_name == repository.name { Undelete::OwnName } else { Undelete::OtherName };
    let permit = gate::permit_name(admin, &operator, write, new_name, Some(repository.id)).await?;

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let renamed = Assumption::Name { id: repository.id, name: new_name };
    let notice = strict_rules::notice(admin, Proposed::Change(renamed)).await?;
    let taken = repositories::by_name(&admin.db, new_name).await?.is_some();
    let with_hint = |error: DatabaseError| {
        let problem = AdminError::from(error);
        if taken { problem.hint("use --name to restore it under another name") } else { problem }
    };
    let preview = async {
        repositories::check_undelete(&admin.db, repository.id, new_name)
            .await
            .map_err(with_hint)?;
        let id = repository.id;
        Ok(unchanged(format!("repository {id} would be restored as {new_name}{notice}")))
    };
    let write = async {
        change.requester().undelete(&repository, &permit).await.map_err(with_hint)?;
        let unstored = recovery::store_record(admin, repository.id).await?;
        let message = format!(
            "repository {} is restored as {new_name}; its replicas will be \
             verified{unstored}{notice}",
            repository.id
        );
        Ok(changed(message))
    };
    change.preview_or_apply(preview, write).await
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
    // The `repositories` table names a removed repository `@ID`.
    if let Some(id) = name.strip_prefix('@').unwrap_or(name).parse().ok().map(RepositoryId)
        && let Some(repository) = removed_repository(admin, id).await?
    {
        return Ok(repository);
    }
    Err(AdminError::not_found(format!(
        "no removed repository {name:?} found; it may have been purged"
    ))
    .hint("`trued repo list --removed` lists the repositories that can be restored"))
}

pub async fn rename(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RenameRepositoryRequest,
) -> Result<ChangeResponse, AdminError> {
    let repository = find_repository(admin, &name).await?;
    if repository.name == request.name {
        let message = format!("repository {} already has that name", repository.id);
        return Ok(unchanged(message));
    }
    let write = Rename::between(&repository.name, &request.name);
    let permit =
        gate::permit_name(admin, &operator, write, &request.name, Some(repository.id)).await?;

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let renamed = Assumption::Name { id: repository.id, name: &request.name };
    let notice = strict_rules::notice(admin, Proposed::Change(renamed)).await?;
    let preview = async {
        repositories::check_rename(&admin.db, repository.id, &request.name).await?;
        Ok(unchanged(format!("{} would be renamed to {}{notice}", repository.name, request.name)))
    };
    let write = async {
        change.requester().rename(&repository, &permit).await?;
        let unstored = recovery::store_record(admin, repository.id).await?;
        Ok(changed(format!("{} renamed to {}{unstored}{notice}", repository.name, request.name)))
    };
    change.preview_or_apply(preview, write).await
}
