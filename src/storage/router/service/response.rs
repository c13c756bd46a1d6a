//! The response of the Git service.

use axum::http::response::Parts;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use trued_runtime::body::ByteStream;

/// A response that has started. It holds the request's concurrency permit until `body` is dropped.
pub struct GitResponse {
    /// Git's output. Blocks may be empty. An error means that the response is incomplete, and the
    /// transport must not report success.
    pub body: ByteStream,
    /// The length of `body` in bytes, if the whole response is buffered.
    pub length: Option<usize>,
    /// Whether git failed. `body` then contains the reason, in Git's protocol.
    pub failed: bool,
    /// The status and the headers. Only the content API sets them.
    pub head: Option<Box<Parts>>,
    /// Tells the client that a mirror's data may be old.
    pub warning: Option<String>,
}

impl GitResponse {
    /// Creates a successful response that is complete.
    pub(crate) fn buffered(body: Bytes) -> Self {
        Self { length: Some(body.len()), ..Self::streaming(stream::iter([Ok(body)]).boxed()) }
    }

    /// Creates a response that is still being produced.
    pub(crate) fn streaming(body: ByteStream) -> Self {
        Self { body, length: None, failed: false, head: None, warning: None }
    }
}
