//! Uploads Git LFS objects through the API, for imports and restores.

use crate::client::ApiClient;
use axum::body::Body;
use std::collections::HashSet;
use trued_api_types::{FindMissingLfsObjects, LfsOidList, LfsUploadQuery, UploadLfsObject};
use trued_model::id::RepositoryId;
use trued_object_store::lfs::LfsObject;
use trued_runtime::body::ByteStream;

/// Returns those of `objects` that the repository does not store yet.
pub async fn missing(
    client: &ApiClient,
    repository: &str,
    objects: &[LfsObject],
) -> anyhow::Result<Vec<LfsObject>> {
    let mut missing = Vec::new();
    for chunk in objects.chunks(LfsOidList::MAX_LEN) {
        let oids = chunk.iter().map(|object| object.oid.to_string()).collect();
        let response =
            client.call_with(FindMissingLfsObjects::new(repository), &LfsOidList { oids }).await?;
        let missing_oids: HashSet<_> = response.oids.into_iter().collect();
        missing
            .extend(chunk.iter().filter(|object| missing_oids.contains(&object.oid.to_string())));
    }
    Ok(missing)
}

/// Adds an object to a repository, unless it was purged from that repository or from
/// `restored_from`. Repeating the call is harmless.
pub async fn upload(
    client: &ApiClient,
    repository: &str,
    object: &LfsObject,
    restored_from: Option<RepositoryId>,
    body: ByteStream,
) -> anyhow::Result<()> {
    let query = LfsUploadQuery {
        oid: object.oid.to_string(),
        size: object.size,
        restored_from: restored_from.map(|id| id.0),
    };
    client.upload(UploadLfsObject::new(repository), &query, Body::from_stream(body)).await?;
    Ok(())
}
