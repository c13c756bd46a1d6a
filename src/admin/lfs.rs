//! Operation that adds a Git LFS object to a repository, for imports and restores.

use super::error::AdminError;
use super::refs::find_active;
use super::state::Admin;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Deserialize;
use std::time::Duration;
use trued_api_types::{ChangeResponse, LfsOidList};
use trued_db::backups;
use trued_model::client::Client;
use trued_model::id::RepositoryId;
use trued_object_store::StoreError;
use trued_object_store::lfs::{LfsObject, LfsOid, LfsStore};
use trued_runtime::body::{ByteStream, drain};
use trued_runtime::memory::MemoryBudget;
use utoipa::ToSchema;

/// How long an upload waits for others to release memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(20);
/// Concurrent requests to the store for one list of objects.
const CONCURRENT_LOOKUPS: usize = 16;

/// Query parameters that describe the request body.
#[derive(Debug, Clone, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LfsUploadQuery {
    /// SHA-256 hash of the body, in lower-case hexadecimal.
    oid: String,
    /// Length of the body in bytes.
    size: u64,
}

/// Stores an object. Repeating the call is harmless, and replaces a corrupt copy.
///
/// # Errors
/// Fails if LFS is disabled, the repository does not exist, the hash or size is wrong, or the store
/// or the database is unavailable.
pub async fn upload(
    admin: &Admin,
    name: &str,
    query: &LfsUploadQuery,
    body: ByteStream,
) -> Result<ChangeResponse, AdminError> {
    let (store, repository, object) = match validate(admin, name, query).await {
        Ok(target) => target,
        Err(problem) => {
            drain(body).await;
            return Err(problem);
        }
    };
    let needed = store.url().upload_memory(object.size);
    let _buffers = MemoryBudget::process()
        .reserve_within(&Client::default(), needed, MEMORY_TIMEOUT)
        .await
        .map_err(|error| AdminError::unavailable(error.to_string()))?;
    store.upload(repository, &object, body).await.map_err(|error| {
        let message = format!("cannot store LFS object {} in {name}: {error}", object.oid);
        match error {
            StoreError::Mismatch(_) | StoreError::Source(_) => AdminError::bad_request(message),
            _ => AdminError::unavailable(message),
        }
    })?;
    backups::mark_changed(&admin.db, repository).await?;
    let message = format!("LFS object {} stored in {name}", object.oid);
    Ok(ChangeResponse { message, changed: true })
}

/// Returns those of the objects that the repository lacks, so that an import can resume.
///
/// # Errors
/// Fails if LFS is disabled, the repository does not exist, the list is invalid, or the store or
/// the database is unavailable.
pub async fn missing(
    admin: &Admin,
    name: &str,
    request: LfsOidList,
) -> Result<LfsOidList, AdminError> {
    if request.oids.len() > LfsOidList::MAX_LEN {
        let message = format!("oids may have at most {} entries", LfsOidList::MAX_LEN);
        return Err(AdminError::bad_request(message));
    }
    let (store, repository) = find_store(admin, name).await?;
    let lookups = request.oids.into_iter().map(|oid| async move {
        let size = store.size(repository, &parse_oid(&oid)?).await.map_err(|error| {
            AdminError::unavailable(format!("cannot look up LFS object {oid} in {name}: {error}"))
        })?;
        Ok::<_, AdminError>(size.is_none().then_some(oid))
    });
    let oids: Vec<_> = stream::iter(lookups).buffered(CONCURRENT_LOOKUPS).try_collect().await?;
    Ok(LfsOidList { oids: oids.into_iter().flatten().collect() })
}

async fn validate<'a>(
    admin: &'a Admin,
    name: &str,
    query: &LfsUploadQuery,
) -> Result<(&'a LfsStore, RepositoryId, LfsObject), AdminError> {
    let oid = parse_oid(&query.oid)?;
    let (store, repository) = find_store(admin, name).await?;
    Ok((store, repository, LfsObject { oid, size: query.size }))
}

fn parse_oid(text: &str) -> Result<LfsOid, AdminError> {
    text.parse().map_err(|_| {
        AdminError::bad_request("oid must be a SHA-256 hash in lower-case hexadecimal")
    })
}

async fn find_store<'a>(
    admin: &'a Admin,
    name: &str,
) -> Result<(&'a LfsStore, RepositoryId), AdminError> {
    let repository = find_active(admin, name).await?;
    let store = admin.lfs.as_ref().ok_or_else(|| {
        AdminError::refused(format!(
            "cannot store the LFS objects of {name}: lfs.url is not set on the controller"
        ))
        .hint("set lfs.url on controllers, routers and workers, then run the command again")
    })?;
    Ok((store, repository.id))
}
