//! Middleware that adds security headers to all responses and renders errors as HTML for browsers.

use super::filters;
use super::layout::PageLayout;
use crate::error::{self, ApiError, accepts_html};
use askama::Template;
use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, header};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Response};
use trued_api_types::ErrorBody;

/// Content security policy: no external resources, inline scripts or styles, framing or cross-site
/// form targets.
const CSP: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; \
                   connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Maximum size in bytes of an error body.
const MAX_ERROR_BYTES: usize = 64 * 1024;

/// The error page.
#[derive(Template)]
#[template(path = "problem.html")]
struct ErrorPage {
    layout: PageLayout,
    title: &'static str,
    problem: ErrorBody,
}

/// Adds the security headers, and renders an error as HTML if the client accepts it.
pub async fn apply(request: Request, next: Next) -> Response {
    let wants_page = !request.uri().path().starts_with("/api/") && accepts_html(request.headers());
    let mut response = next.run(request).await;
    if wants_page && (response.status().is_client_error() || response.status().is_server_error()) {
        response = error_page(response).await;
    }

    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CSP),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::X_FRAME_OPTIONS, "DENY"),
        (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    // Responses are time-sensitive and specific to the user.
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

/// Renders an error response as a page with the same status.
async fn error_page(response: Response) -> Response {
    let status = response.status();
    let body = error::normalize_rejection(response).await.into_body();
    let bytes = to_bytes(body, MAX_ERROR_BYTES).await.unwrap_or_default();
    let problem =
        serde_json::from_slice(&bytes).unwrap_or_else(|_| ApiError::failed("unknown error").body);
    let error_page = ErrorPage { layout: PageLayout::default(), title: title(&problem), problem };
    match error_page.render() {
        Ok(text) => (status, Html(text)).into_response(),
        Err(error) => (status, error.to_string()).into_response(),
    }
}

fn title(problem: &ErrorBody) -> &'static str {
    match problem.code.as_str() {
        "not-found" => "Not found",
        "bad-request" => "Invalid request",
        "refused" => "Request rejected",
        "unsafe" => "This would put data at risk",
        "unavailable" => "Service unavailable",
        "forbidden" | "needs-admin" | "unauthorized" => "Access denied",
        _ => "Internal error",
    }
}
