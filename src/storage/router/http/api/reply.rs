//! Builds responses: their common headers, JSON within the memory budget, and streams.

use std::io;

use axum::http::{HeaderName, HeaderValue, Response, StatusCode, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use trued_runtime::body::ByteStream;
use trued_runtime::memory::{Account, MemoryError, Reservation};

use super::request::ApiRequest;
use crate::service::{ContentError, GitError};

pub(super) const JSON_TYPE: &str = "application/json; charset=utf-8";
pub(super) const RAW_TYPE: &str = "application/vnd.github.raw";
/// Octokit decodes a response with this charset to a string, which would damage a binary file.
pub(super) const RAW_TEXT_TYPE: &str = "application/vnd.github.raw; charset=utf-8";
pub(super) const DIFF_TYPE: &str = "application/vnd.github.diff; charset=utf-8";
pub(super) const BINARY_TYPE: &str = "application/octet-stream";

/// A browser must neither share a response nor run it, because any writer chooses its content.
const COMMON_HEADERS: [(&str, &str); 4] = [
    ("cache-control", "private, no-cache"),
    ("vary", "Accept, Authorization"),
    ("x-content-type-options", "nosniff"),
    ("content-security-policy", "default-src 'none'; sandbox"),
];

pub(super) type Reply = Response<ByteStream>;

pub(super) fn empty(status: StatusCode) -> Reply {
    let mut reply = Reply::new(stream::empty().boxed());
    *reply.status_mut() = status;
    for (name, value) in COMMON_HEADERS {
        reply.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    reply
}

/// Adds a header, unless `value` is not valid in one.
pub(super) fn with_header(mut reply: Reply, name: HeaderName, value: &str) -> Reply {
    if let Ok(value) = HeaderValue::from_str(value) {
        reply.headers_mut().insert(name, value);
    }
    reply
}

pub(super) fn buffered(status: StatusCode, content_type: &str, body: Bytes) -> Reply {
    let mut reply = with_header(empty(status), header::CONTENT_TYPE, content_type);
    reply.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
    *reply.body_mut() = stream::iter([Ok(body)]).boxed();
    reply
}

/// If `data` fails, the client sees an incomplete response.
pub(super) fn streamed(content_type: &str, length: Option<u64>, data: ByteStream) -> Reply {
    let mut reply = with_header(empty(StatusCode::OK), header::CONTENT_TYPE, content_type);
    *reply.body_mut() = match length {
        Some(length) => {
            reply.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(length));
            withhold_last_block(data, length)
        }
        None => data,
    };
    reply
}

/// Sends the block that completes `length` only after `data` has ended well. Git may detect damage
/// after its last byte, when the client would already have accepted the response.
fn withhold_last_block(data: ByteStream, length: u64) -> ByteStream {
    let blocks = stream::try_unfold((data.fuse(), length), |(mut data, remaining)| async move {
        let Some(block) = data.try_next().await? else { return Ok::<_, io::Error>(None) };
        let remaining = remaining.saturating_sub(block.len() as u64);
        while remaining == 0 && data.try_next().await?.is_some() {}
        Ok(Some((block, (data, remaining))))
    });
    blocks.boxed()
}

/// Encodes a stream in base64, without line breaks.
pub(super) fn encode_base64(data: ByteStream) -> ByteStream {
    let mut pending = Vec::new();
    let blocks = data.map_ok(Some).chain(stream::iter([Ok(None)]));
    let encoded = blocks.map_ok(move |block: Option<Bytes>| {
        pending.extend_from_slice(block.as_deref().unwrap_or_default());
        let kept = if block.is_some() { pending.len() % 3 } else { 0 };
        Bytes::from(STANDARD.encode(pending.drain(..pending.len() - kept)))
    });
    encoded.boxed()
}

/// Adds `etag`, or returns 304 if the client has that version.
pub(super) fn conditional(request: &ApiRequest, etag: &str, reply: Reply) -> Reply {
    let reply = if request.has_cached(etag) { empty(StatusCode::NOT_MODIFIED) } else { reply };
    with_header(reply, header::ETAG, etag)
}

/// Returns the JSON of a read, with the `Link` header of a page. Its `ETag` is a hash of both,
/// because modes, names and rules can change while the object IDs stay the same.
pub(super) fn json(
    request: &ApiRequest,
    account: &Account,
    value: &impl Serialize,
    links: Option<&str>,
) -> Result<Reply, ContentError> {
    let mut writer = ReservingWriter { buffer: Vec::new(), memory: account.empty(), refusal: None };
    if let Err(error) = serde_json::to_writer(&mut writer, value) {
        return Err(writer.refusal.map_or_else(|| unserializable(&error), ContentError::from));
    }
    let mut hasher = blake3::Hasher::new();
    hasher.update(&writer.buffer).update(links.unwrap_or_default().as_bytes());
    let etag = format!("\"{}\"", hasher.finalize().to_hex());
    let reply = buffered(StatusCode::OK, JSON_TYPE, writer.memory.attach(writer.buffer));
    let reply = conditional(request, &etag, reply);
    Ok(match links {
        Some(links) => with_header(reply, header::LINK, links),
        None => reply,
    })
}

/// Returns the JSON of a completed write, which a lack of memory must not turn into an error.
pub(super) fn written(
    status: StatusCode,
    account: &Account,
    value: &impl Serialize,
) -> Result<Reply, ContentError> {
    let body = serde_json::to_vec(value).map_err(|error| unserializable(&error))?;
    let body = match account.reserve(body.capacity()) {
        Ok(memory) => memory.attach(body),
        Err(_) => body.into(),
    };
    Ok(buffered(status, JSON_TYPE, body))
}

pub(super) fn unserializable(error: &serde_json::Error) -> ContentError {
    GitError::Failed(format!("cannot write the response: {error}")).into()
}

/// A buffer that reserves memory before it grows.
struct ReservingWriter {
    buffer: Vec<u8>,
    memory: Reservation,
    refusal: Option<MemoryError>,
}

impl ReservingWriter {
    #[cold]
    fn grow(&mut self, needed: usize) -> io::Result<()> {
        let capacity = (needed + needed / 2).max(4096);
        if let Err(refusal) = self.memory.grow_to(capacity) {
            self.refusal = Some(refusal);
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.buffer.reserve_exact(capacity - self.buffer.len());
        Ok(())
    }
}

impl io::Write for ReservingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    /// JSON is written a few bytes at a time.
    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let needed = self.buffer.len() + bytes.len();
        if needed > self.buffer.capacity() {
            self.grow(needed)?;
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
