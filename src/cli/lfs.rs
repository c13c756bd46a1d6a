//! Uploads Git LFS objects through the API, for imports and restores.

use axum::body::Body;
use axum::http::Method;
use trued_api_types::ChangeResponse;
use trued_object_store::lfs::LfsObject;
use trued_runtime::body::ByteStream;

use super::client::ApiClient;

/// Adds an object to a repository. Repeating the call is harmless.
///
/// # Errors
/// Fails if the fleet has no LFS store, `body` does not match `object`, or the API is unreachable.
pub async fn upload(
    client: &ApiClient,
    repository: &str,
    object: &LfsObject,
    body: ByteStream,
) -> anyhow::Result<()> {
    let path = ["repositories", repository, "lfs-objects"];
    let query = [("oid", object.oid.to_string()), ("size", object.size.to_string())];
    let _: ChangeResponse =
        client.send_stream(Method::PUT, &path, &query, Body::from_stream(body)).await?;
    Ok(())
}
