//! Git LFS over HTTP: converts requests for the Git service, and its results to responses.
//!
//! The body of a batch request states whether it reads or writes, so it is read before the request
//! is authorized. Its size and duration are limited, and it is charged to the connection.

use std::net::IpAddr;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use tower::ServiceExt as _;
use trued_object_store::lfs::LfsObject;
use trued_runtime::body::{BodyDeadline, into_stream};
use trued_runtime::memory::{Account, Reservation};

use super::{HttpFrontend, MALFORMED_CREDENTIALS, parse_credentials, responses};
use crate::authorize::{Access, ClientCredentials};
use crate::lfs::{DISABLED_MESSAGE, TOKEN_HEADER, TOKEN_PREFIX};
use crate::service::{GitCall, GitError, GitRequest, LfsCall, LfsRequest, log_denial};

pub(super) const JSON_TYPE: &str = "application/vnd.git-lfs+json";
/// Maximum number of objects in a batch. git-lfs sends 100 by default.
const MAX_BATCH_OBJECTS: usize = 1_000;
/// Maximum size of a JSON request in bytes.
const MAX_JSON_BYTES: usize = 256 << 10;
/// Maximum length of a host name and port. A batch response repeats them for each object.
const MAX_HOST_BYTES: usize = 261;

/// An endpoint below `NAME/info/lfs/`.
#[derive(Debug, Clone, Copy)]
pub(super) enum LfsEndpoint {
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
struct LfsError(StatusCode, String);

/// Returns the repository name and the endpoint. Git's own endpoints never match, even for a
/// repository with `info/lfs` in its name.
pub(super) fn parse_path(path: &str) -> Option<(String, LfsEndpoint)> {
    let (name, endpoint) = path.strip_prefix('/')?.rsplit_once("/info/lfs/")?;
    let endpoint = match endpoint {
        "objects/batch" => LfsEndpoint::Batch,
        "locks" | "locks/verify" => LfsEndpoint::Locks,
        _ if endpoint.ends_with("/unlock") => LfsEndpoint::Locks,
        _ => {
            let (oid, size) = endpoint.strip_prefix("objects/")?.split_once('/')?;
            LfsEndpoint::Object(LfsObject { oid: oid.parse().ok()?, size: size.parse().ok()? })
        }
    };
    Some((percent_decode_str(name).decode_utf8().ok()?.into_owned(), endpoint))
}

/// Handles one LFS request.
pub(super) async fn handle(
    frontend: &HttpFrontend,
    target: (String, LfsEndpoint),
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
    (name, endpoint): (String, LfsEndpoint),
    address: IpAddr,
    connection: Account,
    parts: &Parts,
    body: Body,
) -> Result<Response, LfsError> {
    let headers = &parts.headers;
    // Covers a batch, and then its parsed form, which is smaller.
    let mut memory = connection.empty();
    let call = match (endpoint, &parts.method) {
        // git-lfs stops verifying locks after a 501. The response is the same for every name.
        _ if !frontend.serves_lfs || matches!(endpoint, LfsEndpoint::Locks) => {
            // Closing the connection with unread data could reset it before the client has read
            // the response.
            let _ = read_body(body, &mut memory).await;
            let locks = "Git LFS file locking is not supported by this server";
            let message = if frontend.serves_lfs { locks } else { DISABLED_MESSAGE };
            return Err(LfsError(StatusCode::NOT_IMPLEMENTED, message.to_owned()));
        }
        (LfsEndpoint::Batch, &Method::POST) => parse_batch(&read_body(body, &mut memory).await?)?,
        (LfsEndpoint::Object(object), &Method::PUT) => LfsCall::Upload(object, into_stream(body)),
        (LfsEndpoint::Object(object), &Method::GET) => {
            LfsCall::Download(object, resume_offset(headers, object.size))
        }
        _ => return Err(LfsError(StatusCode::METHOD_NOT_ALLOWED, "method not allowed".to_owned())),
    };
    let download = match call {
        LfsCall::Download(object, offset) => Some((offset, object.size)),
        _ => None,
    };
    let (token, credentials) = match header_text(headers, TOKEN_HEADER) {
        Some(token) => (Some(token.to_owned()), None),
        None => match parse_credentials(headers) {
            Ok(Some(ClientCredentials::Http { secret, .. }))
                if secret.starts_with(TOKEN_PREFIX) =>
            {
                (Some(secret), None)
            }
            Ok(credentials) => (None, credentials),
            Err(_) => {
                log_denial(address, &name, call.access(), MALFORMED_CREDENTIALS);
                return Err(GitError::Unauthenticated.into());
            }
        },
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
    let Some((offset, size)) = download else {
        return Ok(responses::streamed(JSON_TYPE, body));
    };
    let mut response = responses::streamed("application/octet-stream", body);
    response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(size - offset));
    if offset == 0 {
        return Ok(response);
    }
    let range = [(header::CONTENT_RANGE, format!("bytes {offset}-{}/{size}", size - 1))];
    Ok((StatusCode::PARTIAL_CONTENT, range, response).into_response())
}

async fn read_body(body: Body, memory: &mut Reservation) -> Result<Vec<u8>, LfsError> {
    let (mut chunks, mut deadline) = (into_stream(body), BodyDeadline::default());
    let incomplete = || LfsError(StatusCode::BAD_REQUEST, "the request is incomplete".to_owned());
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
        LfsError(StatusCode::UNPROCESSABLE_ENTITY, format!("invalid batch request: {error}"))
    })?;
    match operation {
        _ if objects.len() > MAX_BATCH_OBJECTS => Err(batch_too_large()),
        Operation::Download => Ok(LfsCall::Batch(Access::Read, objects)),
        Operation::Upload => Ok(LfsCall::Batch(Access::Write, objects)),
    }
}

fn batch_too_large() -> LfsError {
    let message = format!("a batch is limited to {MAX_BATCH_OBJECTS} objects");
    LfsError(StatusCode::PAYLOAD_TOO_LARGE, message)
}

/// Returns the start of a `Range` that extends to the end of the object. Any other range yields 0,
/// because a server may ignore the header.
fn resume_offset(headers: &HeaderMap, size: u64) -> u64 {
    let offset = || {
        let (first, last) =
            header_text(headers, "range")?.strip_prefix("bytes=")?.split_once('-')?;
        let first = first.parse::<u64>().ok().filter(|first| *first < size)?;
        (last.is_empty() || last.parse::<u64>().ok()? >= size - 1).then_some(first)
    };
    offset().unwrap_or(0)
}

/// Returns the URL at which the client reaches the routers. Forged headers misdirect only the
/// client that sent them, so they need not come from a trusted proxy.
fn base_url(frontend: &HttpFrontend, headers: &HeaderMap) -> String {
    match header_text(headers, "host").filter(|host| host.len() <= MAX_HOST_BYTES) {
        Some(host) if !frontend.has_public_url => {
            let is_proxied = header_text(headers, "x-forwarded-proto") == Some("https");
            format!("{}://{host}", if frontend.has_tls || is_proxied { "https" } else { "http" })
        }
        _ => frontend.settings.url.clone(),
    }
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

impl From<GitError> for LfsError {
    fn from(error: GitError) -> Self {
        let status = match error {
            GitError::Unauthenticated => StatusCode::UNAUTHORIZED,
            GitError::NotFound => {
                return Self(StatusCode::NOT_FOUND, "repository or object not found".to_owned());
            }
            GitError::Forbidden(_) => StatusCode::FORBIDDEN,
            GitError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        };
        Self(status, error.to_string())
    }
}

impl LfsError {
    fn response(self) -> Response {
        let Self(status, message) = self;
        let body = serde_json::json!({ "message": message }).to_string();
        let mut response = (status, [(header::CONTENT_TYPE, JSON_TYPE)], body).into_response();
        if status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("5"));
        }
        if status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"git\"");
            response.headers_mut().insert("lfs-authenticate", challenge);
        }
        if status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("5"));
        }
        response
    }
}
