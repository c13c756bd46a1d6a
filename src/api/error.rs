//! API error responses: a machine-readable code, a message and an optional hint.

use trued_db::DatabaseError;
use trued_db::error::format_chain;
use trued_goals::diagnostic::nearest;
use axum::Json;
use axum::body::to_bytes;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Maximum size in bytes of a framework rejection message.
const MAX_REJECTION_BYTES: usize = 64 * 1024;

/// Error returned when a request fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApiError {
    /// One of `bad-request`, `unauthorized`, `forbidden`, `not-found`, `refused`, `unsafe`,
    /// `unavailable` or `failed`.
    pub code: String,
    /// Human-readable description of the error.
    pub message: String,
    /// Suggested next step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// Whether the database connection was lost during the request.
    #[serde(skip)]
    connection_lost: bool,
}

/// Response extension that marks a failure caused by a lost database connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionLost;

impl ApiError {
    fn new(code: &str, message: impl Into<String>) -> Self {
        Self { code: code.to_owned(), message: message.into(), hint: None, connection_lost: false }
    }

    /// The request is invalid (400).
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new("bad-request", message)
    }

    /// The request is not authenticated (401).
    pub fn unauthorized(message: impl Into<String>) -> Self {
        Self::new("unauthorized", message)
    }

    /// The user lacks permission (403).
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new("forbidden", message)
    }

    /// The resource does not exist (404).
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new("not-found", message)
    }

    /// The request conflicts with the current state (409).
    pub fn refused(message: impl Into<String>) -> Self {
        Self::new("refused", message)
    }

    /// The request would put data at risk (409).
    pub fn unsafe_now(message: impl Into<String>) -> Self {
        Self::new("unsafe", message)
    }

    /// An internal error occurred (500).
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new("failed", message)
    }

    /// The service is temporarily unavailable (503).
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new("unavailable", message)
    }

    /// Adds a suggested next step.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    fn status(&self) -> StatusCode {
        match self.code.as_str() {
            "bad-request" => StatusCode::BAD_REQUEST,
            "unauthorized" => StatusCode::UNAUTHORIZED,
            "forbidden" => StatusCode::FORBIDDEN,
            "not-found" => StatusCode::NOT_FOUND,
            "refused" | "unsafe" => StatusCode::CONFLICT,
            "unavailable" => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let (status, cut_off) = (self.status(), self.connection_lost);
        let mut response = (status, Json(self)).into_response();
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if cut_off {
            response.extensions_mut().insert(ConnectionLost);
        }
        response
    }
}

impl From<DatabaseError> for ApiError {
    fn from(error: DatabaseError) -> Self {
        match &error {
            DatabaseError::Rejected(message) => Self::refused(message.clone()),
            DatabaseError::Sql { .. } if error.is_disk_full() => Self::failed(format_chain(&error))
                .hint("nothing was changed: free up space on the database disk, then try again"),
            DatabaseError::Sql { .. } => {
                let text = format_chain(&error);
                tracing::warn!("{text}");
                let problem = Self { connection_lost: error.is_connection_lost(), ..Self::unavailable(text) };
                problem.hint(
                    "check that the database is reachable; `trued migrate --check --database-url URL` shows the schema state (for `trued up`, the URL is sqlite:DIR/trued.db in its data directory DIR)",
                )
            }
            _ => Self::failed(error.to_string()),
        }
    }
}

/// Return type of all API handlers.
pub type ApiResult<T> = Result<Json<T>, ApiError>;

/// Converts framework rejections, such as invalid JSON or a bad path parameter, to the API's error
/// format. Client errors become 400, except 405, which keeps its `Allow` header.
pub async fn normalize_rejection(response: Response) -> Response {
    let status = response.status();
    let is_json = response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    if is_json || !(status.is_client_error() || status.is_server_error()) {
        return response;
    }
    let (parts, body) = response.into_parts();
    let text = to_bytes(body, MAX_REJECTION_BYTES).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    if status == StatusCode::METHOD_NOT_ALLOWED {
        let problem = ApiError::bad_request("method not allowed for this path");
        let allowed = parts.headers.get(header::ALLOW).map(|methods| [(header::ALLOW, methods.clone())]);
        return (status, allowed, Json(problem)).into_response();
    }
    let problem = if status.is_client_error() { ApiError::bad_request(text) } else { ApiError::failed(text) };
    problem.into_response()
}

/// Fallback handler for unknown paths.
pub async fn path_not_found(uri: Uri) -> ApiError {
    ApiError::not_found(format!("path {} not found", uri.path())).hint("the API is under /api/v1")
}

/// Maximum length of a reason in bytes. Reasons are stored and displayed with the change.
pub(super) const MAX_REASON_BYTES: usize = 2_000;

/// Trims and validates the mandatory reason for a change.
pub(super) fn reason(reason: &str) -> Result<&str, ApiError> {
    let reason = reason.trim();
    if reason.is_empty() {
        return Err(ApiError::bad_request("a reason is required for the audit log".to_owned()));
    }
    if reason.len() > MAX_REASON_BYTES {
        return Err(ApiError::bad_request(format!("the reason exceeds {MAX_REASON_BYTES} bytes")));
    }
    Ok(reason)
}

/// Returns `did you mean x?` if a known name is similar to the unknown one.
#[must_use]
pub fn did_you_mean<'a>(unknown: &str, known: impl Iterator<Item = &'a str>) -> Option<String> {
    nearest(unknown, known).map(|name| format!("did you mean {name}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_error_hint_includes_url_flag() {
        let db_error = DatabaseError::Sql { doing: "reading goals", source: sqlx::Error::PoolTimedOut };
        let problem = ApiError::from(db_error);
        assert_eq!(problem.code, "unavailable");
        let hint = problem.hint.unwrap();
        // Without the flag, `trued migrate` uses only the configured database.
        assert!(hint.contains("`trued migrate --check --database-url URL`"), "{hint}");
        assert!(hint.contains("sqlite:DIR/trued.db"), "{hint}");
    }
}
