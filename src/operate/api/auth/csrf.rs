//! CSRF protection: accepts a form only from our own pages and only for the user it was rendered
//! for.

use crate::error::ApiError;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};

/// Name of the form field that carries the CSRF token.
pub const FIELD: &str = "form_token";

/// Maximum form size in bytes.
const MAX_FORM_BYTES: usize = 1 << 20;

/// Read-only paths outside `/api/v1`. No method changes anything there.
const READ_ONLY_PATHS: [&str; 3] = ["/healthz", "/metrics", "/api/openapi.json"];

/// Derives the CSRF token for a secret. The token does not reveal the secret.
pub fn derive_token(secret: &[u8]) -> String {
    blake3::Hash::from(blake3::derive_key("trued 2026-12-17 form token", secret))
        .to_hex()
        .to_string()
}

/// Accepts a mutation if it is a form with the user's CSRF token, or JSON or binary, which need a
/// CORS preflight. API routes are checked by [`require_api_content_type`] instead.
pub(super) async fn verify(request: Request, token: &str) -> Result<Request, ApiError> {
    let path = request.uri().path();
    if !is_mutation(&request) || path.starts_with("/api/v1/") || READ_ONLY_PATHS.contains(&path) {
        return Ok(request);
    }
    if media_type(request.headers()) == "application/x-www-form-urlencoded" {
        return verify_form_token(request, token).await;
    }
    check_content_type(request)
}

/// Content-type check for API routes, which accept no forms. Runs after routing so that an
/// unsupported method is reported as such.
pub async fn require_api_content_type(request: Request, next: Next) -> Response {
    match check_content_type(request) {
        Ok(request) => next.run(request).await,
        Err(problem) => problem.into_response(),
    }
}

fn check_content_type(request: Request) -> Result<Request, ApiError> {
    if !is_mutation(&request)
        || matches!(media_type(request.headers()), "application/json" | "application/octet-stream")
    {
        return Ok(request);
    }
    Err(ApiError::bad_request("a mutating request needs content-type application/json"))
}

/// Whether the method is mutating. Unlisted methods that match no route are rejected by the router.
fn is_mutation(request: &Request) -> bool {
    matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH | Method::DELETE)
}

/// Returns the media type of the body, without parameters.
pub(crate) fn media_type(headers: &HeaderMap) -> &str {
    let media_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    media_type.and_then(|value| value.split(';').next()).unwrap_or_default().trim()
}

async fn verify_form_token(request: Request, token: &str) -> Result<Request, ApiError> {
    let (parts, body) = request.into_parts();
    let too_long = |_| ApiError::bad_request(format!("the form exceeds {MAX_FORM_BYTES} bytes"));
    let bytes = to_bytes(body, MAX_FORM_BYTES).await.map_err(too_long)?;

    let text = std::str::from_utf8(&bytes).unwrap_or_default();
    let field = text.split('&').find_map(|pair| pair.strip_prefix(FIELD)?.strip_prefix('='));
    if !field.is_some_and(|submitted| tokens_match(submitted, token)) {
        return Err(ApiError::forbidden(
            "the form's CSRF token is missing or invalid; nothing was changed",
        )
        .hint("if you have logged in again since you opened the form, submit it once more"));
    }
    Ok(Request::from_parts(parts, Body::from(bytes)))
}

fn tokens_match(submitted: &str, expected: &str) -> bool {
    // Unlike strings, hashes are compared in constant time.
    match (blake3::Hash::from_hex(submitted), blake3::Hash::from_hex(expected)) {
        (Ok(submitted), Ok(expected)) => submitted == expected,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_runtime::origin::is_cross_site;

    fn post_with_headers(headers: &[(&str, &str)]) -> Request {
        let request =
            Request::builder().method("POST").uri("/goals/pause").header("host", "localhost:7080");
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        request.body(Body::empty()).unwrap()
    }

    #[test]
    fn detects_cross_site_requests() {
        for same_site in
            [&[][..], &[("origin", "http://localhost:7080")], &[("sec-fetch-site", "same-origin")]]
        {
            assert!(!is_cross_site(&post_with_headers(same_site)), "{same_site:?}");
        }
        for other in [
            ("origin", "http://localhost:8080"),
            ("origin", "null"),
            ("sec-fetch-site", "same-site"),
        ] {
            assert!(is_cross_site(&post_with_headers(&[other])), "{other:?}");
        }
    }

    #[tokio::test]
    async fn rejects_form_without_valid_token() {
        let token = derive_token(b"cookie");
        let form = |path: &str, body: String| {
            let request = Request::builder().method("POST").uri(path);
            let request = request.header("content-type", "application/x-www-form-urlencoded");
            verify(request.body(Body::from(body)).unwrap(), &token)
        };
        let valid = format!("reason=x&form_token={token}");
        let passed = form("/goals/pause", valid.clone()).await.unwrap();
        assert_eq!(to_bytes(passed.into_body(), 1 << 20).await.unwrap(), valid.as_bytes());
        assert!(
            form("/goals/pause", format!("form_token={}", derive_token(b"another"))).await.is_err()
        );
        assert!(form("/goals/pause", "form_token=".to_owned()).await.is_err());
    }
}
