//! API error responses: a machine-readable code, a message and an optional hint.

use axum::Json;
use axum::body::to_bytes;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use trued_admin::{AdminError, ErrorKind};
use trued_api_types::ErrorBody;
use trued_db::DatabaseError;
use trued_runtime::memory::MemoryError;

/// Maximum size in bytes of a framework rejection message.
const MAX_REJECTION_BYTES: usize = 64 * 1024;

/// Response extension that marks a failure caused by a lost database connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionLost;

/// An error response: an HTTP status and a JSON body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    status: StatusCode,
    pub body: ErrorBody,
    /// Whether the database connection was lost during the request.
    connection_lost: bool,
}

impl ApiError {
    fn new(status: StatusCode, code: &str, message: impl Into<String>) -> Self {
        let body =
            ErrorBody { code: code.to_owned(), message: message.into(), hint: None, avoid: None };
        Self { status, body, connection_lost: false }
    }

    /// The request is not authenticated (401).
    pub fn unauthorized(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "unauthorized", message)
    }

    /// The user lacks permission (403).
    pub fn forbidden(message: impl Into<String>) -> Self {
        AdminError::forbidden(message).into()
    }

    /// The request is invalid (400).
    pub fn bad_request(message: impl Into<String>) -> Self {
        AdminError::bad_request(message).into()
    }

    /// The resource does not exist (404).
    pub fn not_found(message: impl Into<String>) -> Self {
        AdminError::not_found(message).into()
    }

    /// The request conflicts with the current state (409).
    pub fn refused(message: impl Into<String>) -> Self {
        AdminError::refused(message).into()
    }

    /// An internal error occurred (500).
    pub fn failed(message: impl Into<String>) -> Self {
        AdminError::failed(message).into()
    }

    /// The service is temporarily unavailable (503).
    pub fn unavailable(message: impl Into<String>) -> Self {
        AdminError::unavailable(message).into()
    }

    /// Adds a suggested next step.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.body.hint = Some(hint.into());
        self
    }
}

impl From<AdminError> for ApiError {
    fn from(error: AdminError) -> Self {
        let AdminError { kind, message, hint, avoid, connection_lost } = error;
        let (status, code) = match kind {
            ErrorKind::BadRequest => (StatusCode::BAD_REQUEST, "bad-request"),
            ErrorKind::Forbidden => (StatusCode::FORBIDDEN, "forbidden"),
            ErrorKind::NeedsAdmin => (StatusCode::FORBIDDEN, "needs-admin"),
            ErrorKind::NotFound => (StatusCode::NOT_FOUND, "not-found"),
            ErrorKind::Refused => (StatusCode::CONFLICT, "refused"),
            ErrorKind::Replanned => (StatusCode::CONFLICT, "replanned"),
            ErrorKind::Unsafe => (StatusCode::CONFLICT, "unsafe"),
            ErrorKind::Failed => (StatusCode::INTERNAL_SERVER_ERROR, "failed"),
            ErrorKind::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        };
        let body = ErrorBody { code: code.to_owned(), message, hint, avoid };
        Self { status, body, connection_lost }
    }
}

impl From<MemoryError> for ApiError {
    fn from(error: MemoryError) -> Self {
        AdminError::from(error).into()
    }
}

impl From<DatabaseError> for ApiError {
    fn from(error: DatabaseError) -> Self {
        AdminError::from(error).into()
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(self.body)).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if self.connection_lost {
            response.extensions_mut().insert(ConnectionLost);
        }
        response
    }
}

/// Converts framework rejections, such as invalid JSON or a bad path parameter, to the API's error
/// format. Client errors become 400, except 405, which keeps its `Allow` header.
pub async fn normalize_rejection(response: Response) -> Response {
    let status = response.status();
    let is_json =
        response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    if is_json || !(status.is_client_error() || status.is_server_error()) {
        return response;
    }

    let (parts, body) = response.into_parts();
    let text = to_bytes(body, MAX_REJECTION_BYTES).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    if status == StatusCode::METHOD_NOT_ALLOWED {
        let problem = ApiError::bad_request("method not allowed for this path");
        let allowed =
            parts.headers.get(header::ALLOW).map(|methods| [(header::ALLOW, methods.clone())]);
        return (status, allowed, Json(problem.body)).into_response();
    }
    let problem =
        if status.is_client_error() { ApiError::bad_request(text) } else { ApiError::failed(text) };
    problem.into_response()
}

/// Fallback handler for unknown paths.
pub async fn path_not_found(uri: Uri) -> ApiError {
    ApiError::not_found(format!("path {} not found", uri.path())).hint("the API is under /api/v1")
}

/// Whether the client accepts HTML.
pub(crate) fn accepts_html(headers: &HeaderMap) -> bool {
    headers
        .get(header::ACCEPT)
        .and_then(|accept| accept.to_str().ok())
        .is_some_and(|accept| accept.contains("text/html"))
}
