//! Git LFS over HTTP: converts requests for the Git service, and its results to responses.
//!
//! The body of a batch request states whether it reads or writes, so it is read before the request
//! is authorized. Its size and duration are limited, and it is charged to the connection.

use std::net::IpAddr;
use std::ops::Range;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use tokio::io::AsyncReadExt as _;
use tokio_util::io::{ReaderStream, StreamReader};
use tower::ServiceExt as _;
use trued_model::ByteSize;
use trued_object_store::lfs::LfsObject;
use trued_replication::lfs;
use trued_runtime::body::{BodyDeadline, ByteStream, into_stream};
use trued_runtime::memory::{Account, Reservation};

use super::responses::LFS_JSON_TYPE;
use super::{
    AuthHeaderError, HttpFrontend, MALFORMED_CREDENTIALS, base_url, header_text, parse_credentials,
    responses,
};
use crate::authorize::{Access, ClientCredentials};
use crate::lfs::{TOKEN_HEADER, TOKEN_PREFIX};
use crate::service::{GitCall, GitError, GitRequest, LfsCall, LfsRequest, log_denial};

const LOCKS_MESSAGE: &str = "Git LFS file locking is not supported by this server";
/// Maximum number of objects in a batch. git-lfs sends 100 by default.
const MAX_BATCH_OBJECTS: usize = 1_000;
/// Maximum size of a JSON request in bytes.
const MAX_JSON_BYTES: usize = 256 << 10;

/// A parsed LFS URL.
#[derive(Debug)]
pub(super) struct LfsTarget {
    name: String,
    endpoint: LfsEndpoint,
}

/// An endpoint below `NAME/info/lfs/`.
#[derive(Debug, Clone, Copy)]
enum LfsEndpoint {
    /// `objects/batch`
    Batch,
    /// `objects/OID/SIZE`
    Object(LfsObject),
    /// The locking API.
    Locks,
}

#[derive(Deserialize)]
struct BatchRequest {
    operation: Operation,
    objects: Vec<LfsObject>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Operation {
    Download,
    Upload,
}

/// An error response.
struct LfsError {
    status: StatusCode,
    message: String,
}

/// Git's own endpoints never match, even for a repository with `info/lfs` in its name.
pub(super) fn parse_path(path: &str) -> Option<LfsTarget> {
    let (name, endpoint) = path.strip_prefix('/')?.rsplit_once("/info/lfs/")?;
    let endpoint = match endpoint {
        "objects/batch" => LfsEndpoint::Batch,
        "locks" | "locks/verify" => LfsEndpoint::Locks,
        _ if endpoint.ends_with("/unlock") => LfsEndpoint::Locks,
        _ => {
            let (oid, size) = endpoint.strip_prefix("objects/")?.split_once('/')?;
            LfsEndpoint::Object(LfsObject {
                oid: oid.parse().ok()?,
                size: ByteSize::new(size.parse().ok()?),
            })
        }
    };
    let name = percent_decode_str(name).decode_utf8().ok()?.into_owned();
    Some(LfsTarget { name, endpoint })
}

pub(super) async fn handle(
    frontend: &HttpFrontend,
    target: LfsTarget,
    address: IpAddr,
    connection: Account,
    parts: &Parts,
    body: Body,
) -> Response {
    serve(frontend, target, address, connection, parts, body)
        .await
        .unwrap_or_else(LfsError::response)
}

async fn serve(
    frontend: &HttpFrontend,
    LfsTarget { name, endpoint }: LfsTarget,
    address: IpAddr,
    connection: Account,
    parts: &Parts,
    body: Body,
) -> Result<Response, LfsError> {
    let headers = &parts.headers;
    // Covers a batch, and then its parsed form, which is smaller.
    let mut memory = connection.empty();
    let is_off = match &frontend.lfs {
        Some(lfs) => matches!(lfs.store(&frontend.database).await, Err(lfs::LfsError::Off)),
        None => true,
    };
    // git-lfs stops verifying locks after a 501. The response is the same for every name.
    if is_off || matches!(endpoint, LfsEndpoint::Locks) {
        // Closing the connection with unread data could reset it before the client has read the
        // response.
        let _ = read_body(body, &mut memory).await;
        let message =
            if is_off { lfs::LfsError::Off.to_string() } else { LOCKS_MESSAGE.to_owned() };
        return Err(LfsError::new(StatusCode::NOT_IMPLEMENTED, message));
    }

    let mut download = None;
    let call = match (endpoint, &parts.method) {
        (LfsEndpoint::Batch, &Method::POST) => parse_batch(&read_body(body, &mut memory).await?)?,
        (LfsEndpoint::Object(object), &Method::PUT) => LfsCall::Upload(object, into_stream(body)),
        (LfsEndpoint::Object(object), &Method::GET) => {
            // A server may ignore the `Range` header, so an unusable one yields the whole object.
            let size = object.size.as_u64();
            let range = requested_range(headers, size).unwrap_or(0..size);
            let offset = range.start;
            download = Some((range, size));
            LfsCall::Download(object, offset)
        }
        _ => return Err(LfsError::new(StatusCode::METHOD_NOT_ALLOWED, "method not allowed")),
    };

    let Ok(ClientProof { token, credentials }) = ClientProof::parse(headers) else {
        log_denial(address, &name, call.access(), MALFORMED_CREDENTIALS);
        return Err(GitError::Unauthenticated.into());
    };

    let call = GitCall::Lfs(LfsRequest { token, base_url: base_url(frontend, headers), call });
    let request = GitRequest {
        name,
        credentials,
        address,
        connection,
        protocol: None,
        route_override: None,
        call,
    };
    let body = frontend.service.clone().oneshot(request).await?.body;
    Ok(match download {
        Some((range, size)) => download_response(body, range, size),
        None => responses::streamed(LFS_JSON_TYPE, body),
    })
}

/// What a client presents. At most one field is set.
struct ClientProof {
    token: Option<String>,
    credentials: Option<ClientCredentials>,
}

impl ClientProof {
    /// A token has a header of its own, or follows `Bearer` after `git-lfs-authenticate`.
    fn parse(headers: &HeaderMap) -> Result<Self, AuthHeaderError> {
        if let Some(token) = header_text(headers, TOKEN_HEADER) {
            return Ok(Self { token: Some(token.to_owned()), credentials: None });
        }
        Ok(match parse_credentials(headers)? {
            Some(ClientCredentials::Http { secret, .. }) if secret.starts_with(TOKEN_PREFIX) => {
                Self { token: Some(secret), credentials: None }
            }
            credentials => Self { token: None, credentials },
        })
    }
}

/// `body` has the bytes from the start of `range` to the end of the object.
fn download_response(mut body: ByteStream, range: Range<u64>, size: u64) -> Response {
    let length = range.end - range.start;
    if range.end < size {
        body = ReaderStream::new(StreamReader::new(body).take(length)).boxed();
    }
    let mut response = responses::streamed("application/octet-stream", body);
    response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    response.headers_mut().insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    if length == size {
        return response;
    }
    let content_range = format!("bytes {}-{}/{size}", range.start, range.end - 1);
    (StatusCode::PARTIAL_CONTENT, [(header::CONTENT_RANGE, content_range)], response)
        .into_response()
}

async fn read_body(body: Body, memory: &mut Reservation) -> Result<Vec<u8>, LfsError> {
    let mut chunks = into_stream(body);
    let mut deadline = BodyDeadline::default();
    let incomplete = || LfsError::new(StatusCode::BAD_REQUEST, "the request is incomplete");
    let mut content = Vec::new();
    while let Some(chunk) = deadline.next(&mut chunks).await.map_err(|_| incomplete())? {
        content.extend_from_slice(&chunk.map_err(|_| incomplete())?);
        if content.len() > MAX_JSON_BYTES {
            return Err(batch_too_large());
        }
        memory.grow_to(content.capacity()).map_err(GitError::from)?;
    }
    Ok(content)
}

fn parse_batch(json: &[u8]) -> Result<LfsCall, LfsError> {
    let BatchRequest { operation, objects } = serde_json::from_slice(json).map_err(|error| {
        LfsError::new(StatusCode::UNPROCESSABLE_ENTITY, format!("invalid batch request: {error}"))
    })?;
    if objects.len() > MAX_BATCH_OBJECTS {
        return Err(batch_too_large());
    }
    let access = match operation {
        Operation::Download => Access::Read,
        Operation::Upload => Access::Write,
    };
    Ok(LfsCall::Batch(access, objects))
}

fn batch_too_large() -> LfsError {
    let message = format!("a batch is limited to {MAX_BATCH_OBJECTS} objects");
    LfsError::new(StatusCode::PAYLOAD_TOO_LARGE, message)
}

/// Returns the bytes that the `Range` header asks for, if it names one range within the object.
fn requested_range(headers: &HeaderMap, size: u64) -> Option<Range<u64>> {
    let range = header_text(headers, "range")?.strip_prefix("bytes=")?;
    let range = match range.split_once('-')? {
        ("", suffix) => size.saturating_sub(suffix.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1).min(size),
    };
    (!range.is_empty()).then_some(range)
}

impl From<GitError> for LfsError {
    fn from(error: GitError) -> Self {
        let status = match error {
            GitError::Unauthenticated => StatusCode::UNAUTHORIZED,
            GitError::NotFound => {
                return Self::new(StatusCode::NOT_FOUND, "repository or object not found");
            }
            GitError::Forbidden(_) => StatusCode::FORBIDDEN,
            GitError::Overloaded(_) | GitError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            GitError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
            GitError::Refused(ref refusal) => super::responses::refused(refusal).status(),
            GitError::Renamed(_) | GitError::InvalidRequest(_) => StatusCode::BAD_REQUEST,
        };
        Self::new(status, error.to_string())
    }
}

impl LfsError {
    fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    fn response(self) -> Response {
        let Self { status, message } = self;
        let body = serde_json::json!({ "message": message }).to_string();
        let mut response = (status, [(header::CONTENT_TYPE, LFS_JSON_TYPE)], body).into_response();
        if status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"git\"");
            response.headers_mut().insert("lfs-authenticate", challenge);
        }
        if status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(header::RETRY_AFTER, responses::RETRY_SECONDS);
        }
        response
    }
}
