//! Rejects Git LFS requests with an error that `git lfs` displays.

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use std::time::Duration;

const MESSAGE: &str = "Git LFS is not supported by this server; set lfs.url to a separate LFS server";
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a path belongs to the LFS batch or locking API. Git's own endpoints never match, even
/// for a repository with `info/lfs` in its name.
pub(super) fn is_lfs_path(path: &str) -> bool {
    path.rsplit_once("/info/lfs/").is_some_and(|(_, endpoint)| {
        matches!(endpoint, "objects/batch" | "locks" | "locks/verify") || endpoint.ends_with("/unlock")
    })
}

/// Returns 501 for every repository name, so the response reveals nothing and needs no
/// authentication.
pub(super) async fn unsupported(body: Body) -> Response {
    // Closing the connection with unread data could reset it before the client has read the
    // response.
    let mut chunks = body.into_data_stream();
    let _ =
        tokio::time::timeout(DRAIN_TIMEOUT, async { while let Some(Ok(_)) = chunks.next().await {} }).await;
    let headers = [(header::CONTENT_TYPE, "application/vnd.git-lfs+json")];
    (StatusCode::NOT_IMPLEMENTED, headers, serde_json::json!({ "message": MESSAGE }).to_string())
        .into_response()
}
