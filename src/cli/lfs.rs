//! Uploads Git LFS objects through the API, for imports and restores.

use std::collections::HashSet;

use axum::body::Body;
use axum::http::Method;
use trued_api_types::{ChangeResponse, LfsOidList};
use trued_model::id::RepositoryId;
use trued_object_store::lfs::LfsObject;
use trued_runtime::body::ByteStream;

use super::client::ApiClient;

/// Returns those of `objects` that the repository does not store yet.
///
/// # Errors
/// Fails if the fleet has no LFS store, or the store or the API is unreachable.
pub async fn missing(
    client: &ApiClient,
    repository: &str,
    objects: &[LfsObject],
) -> anyhow::Result<Vec<LfsObject>> {
    let path = ["repositories", repository, "lfs-objects", "missing"];
    let mut missing = Vec::new();
    for chunk in objects.chunks(LfsOidList::MAX_LEN) {
        let oids = chunk.iter().map(|object| object.oid.to_string()).collect();
        let response: LfsOidList = client.post(&path, &LfsOidList { oids }).await?;
        let oids: HashSet<_> = response.oids.into_iter().collect();
        missing.extend(chunk.iter().filter(|object| oids.contains(&object.oid.to_string())));
    }
    Ok(missing)
}

/// Adds an object to a repository, unless it was purged from that repository or from
/// `restored_from`. Repeating the call is harmless.
///
/// # Errors
/// Fails if the fleet has no LFS store, `body` does not match `object`, or the API is unreachable.
pub async fn upload(
    client: &ApiClient,
    repository: &str,
    object: &LfsObject,
    restored_from: Option<RepositoryId>,
    body: ByteStream,
) -> anyhow::Result<()> {
    let path = ["repositories", repository, "lfs-objects"];
    let mut query = vec![("oid", object.oid.to_string()), ("size", object.size.to_string())];
    query.extend(restored_from.map(|id| ("restored_from", id.to_string())));
    let _: ChangeResponse =
        client.send_stream(Method::PUT, &path, &query, Body::from_stream(body)).await?;
    Ok(())
}
