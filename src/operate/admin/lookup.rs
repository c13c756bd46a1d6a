//! Finds fileservers, repositories and revisions by the name or ID that an operator gives.

use crate::error::{AdminError, did_you_mean};
use crate::state::Admin;
use std::collections::BTreeMap;
use trued_api_types::DEFAULT_PAGE_SIZE;
use trued_db::reconcile::revisions;
use trued_db::storage::repositories;
use trued_db::topology::fileservers;
use trued_model::fleet::{Fileserver, Repository};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::revision::Revision;

/// Finds a fileserver by name or ID. Names take precedence because they may consist of digits.
pub async fn find_fileserver(admin: &Admin, name: &str) -> Result<Fileserver, AdminError> {
    find_fileserver_in(&fileservers::all(&admin.db).await?, name).cloned()
}

/// Like [`find_fileserver`], among fileservers that were already read.
pub(crate) fn find_fileserver_in<'a>(
    all: &'a [Fileserver],
    name: &str,
) -> Result<&'a Fileserver, AdminError> {
    if let Some(fileserver) = match_name_or_id(all, name) {
        return Ok(fileserver);
    }
    let problem = AdminError::not_found(format!("fileserver {name:?} not found"));
    Err(match did_you_mean(name, all.iter().map(|fileserver| fileserver.name.as_str())) {
        Some(hint) => problem.hint(hint),
        None => problem.hint("list fileservers with `trued fileserver list`"),
    })
}

/// Finds a fileserver by ID only, ignoring names that consist of the same digits.
pub(crate) async fn find_fileserver_by_id(
    admin: &Admin,
    id: FileserverId,
) -> Result<Fileserver, AdminError> {
    let found =
        fileservers::all(&admin.db).await?.into_iter().find(|fileserver| fileserver.id == id);
    found.ok_or_else(|| AdminError::not_found(format!("no fileserver has ID {id}")))
}

fn match_name_or_id<'a>(all: &'a [Fileserver], name: &str) -> Option<&'a Fileserver> {
    let find_by_id = || {
        let id = name.parse().ok().map(FileserverId)?;
        all.iter().find(|fileserver| fileserver.id == id)
    };
    all.iter().find(|fileserver| fileserver.name == name).or_else(find_by_id)
}

/// Returns all fileservers keyed by ID.
pub(crate) async fn fileservers_by_id(
    admin: &Admin,
) -> Result<BTreeMap<FileserverId, Fileserver>, AdminError> {
    let all = fileservers::all(&admin.db).await?;
    Ok(all.into_iter().map(|fileserver| (fileserver.id, fileserver)).collect())
}

/// Finds a repository by name or ID.
pub async fn find_repository(admin: &Admin, name: &str) -> Result<Repository, AdminError> {
    if let Some(repository) = look_up_repository(admin, name).await? {
        return Ok(repository);
    }
    let problem = AdminError::not_found(format!("repository {name:?} not found"));
    if admin.definitions.current().goals.contains_key(name) {
        return Err(problem.hint(format!(
            "{name} is a goal: `trued goal show {name}` shows its state, \
             `trued goal evaluate --dry-run {name}` lists its violations"
        )));
    }

    // Names are sorted, so one page from the same first character finds likely matches without a
    // full scan.
    let start: String = name.chars().take(1).collect();
    let nearby = repositories::page(&admin.db, &start, DEFAULT_PAGE_SIZE).await?;
    Err(match did_you_mean(name, nearby.iter().map(|repository| repository.name.as_str())) {
        Some(hint) => problem.hint(hint),
        None => problem.hint("list repositories with `trued repo list`"),
    })
}

/// Looks up a repository by name or ID.
pub async fn look_up_repository(
    admin: &Admin,
    name: &str,
) -> Result<Option<Repository>, AdminError> {
    if let Some(repository) = repositories::by_name(&admin.db, name).await? {
        return Ok(Some(repository));
    }
    let Ok(number) = name.parse() else { return Ok(None) };
    Ok(repositories::by_id(&admin.db, RepositoryId(number)).await?)
}

/// Finds a repository by name or ID, and fails if it was removed.
pub(crate) async fn find_active_repository(
    admin: &Admin,
    name: &str,
) -> Result<Repository, AdminError> {
    let repository = find_repository(admin, name).await?;
    match repository.removed_at {
        Some(_) => Err(AdminError::refused(format!("repository {} was removed", repository.id))),
        None => Ok(repository),
    }
}

/// Returns a removed repository with its former name.
pub(crate) async fn removed_repository(
    admin: &Admin,
    id: RepositoryId,
) -> Result<Option<Repository>, AdminError> {
    // A page starts after the given ID.
    let page =
        repositories::removed_page(&admin.db, RepositoryId(id.0.saturating_sub(1)), 1).await?;
    Ok(page.into_iter().find(|repository| repository.id == id))
}

pub(crate) async fn find_revision(admin: &Admin, number: i64) -> Result<Revision, AdminError> {
    revisions::get(&admin.db, number).await?.ok_or_else(|| {
        AdminError::not_found(format!("revision {number} not found"))
            .hint("list revisions with `trued policy revisions`")
    })
}
