//! Forms: only a page of ours can send one, and only for whoever looks at it.

use super::super::problem::Problem;
use super::host;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};

/// The field of a form that holds its visitor's token.
pub const FIELD: &str = "form_token";

/// Largest form.
const LARGEST: usize = 1 << 20;

/// What programs ask beside the API: nothing is changed there, by any method.
const ONLY_READ: [&str; 3] = ["/healthz", "/metrics", "/api/openapi.json"];

/// What the forms of whoever holds this secret carry. The secret cannot be found from it.
#[must_use]
pub fn token_of(secret: &[u8]) -> String {
    blake3::Hash::from(blake3::derive_key("trued 2026-12-17 form token", secret)).to_hex().to_string()
}

/// Whether a page of another site sent it, as browsers tell. Other programs tell nothing.
#[must_use]
pub fn is_from_elsewhere(request: &Request) -> bool {
    let said = |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    if let Some(site) = said("sec-fetch-site") {
        return !matches!(site, "same-origin" | "none");
    }
    let Some(origin) = said("origin") else { return false };
    let origin = origin.parse::<Uri>().ok().and_then(|origin| origin.authority().map(Authority::to_string));
    origin.is_none() || origin != host(request).map(|host| host.to_string())
}

/// Lets a change through that is JSON or plain bytes, which no page of another site can send unasked, or a form that
/// carries its visitor's token. Routes of the API see to it themselves, by [`typed`].
pub(super) async fn checked(request: Request, token: &str) -> Result<Request, Problem> {
    let path = request.uri().path();
    if !changes(&request) || path.starts_with("/api/v1/") || ONLY_READ.contains(&path) {
        return Ok(request);
    }
    if kind(request.headers()) == "application/x-www-form-urlencoded" {
        return carries(request, token).await;
    }
    of_a_program(request)
}

/// The same for a route of the API, which takes no forms. It is asked once the route is found: a method that a path does
/// not have is told as that.
pub async fn typed(request: Request, next: Next) -> Response {
    match of_a_program(request) {
        Ok(request) => next.run(request).await,
        Err(problem) => problem.into_response(),
    }
}

fn of_a_program(request: Request) -> Result<Request, Problem> {
    if !changes(&request)
        || matches!(kind(request.headers()), "application/json" | "application/octet-stream")
    {
        return Ok(request);
    }
    Err(Problem::bad_request("a request that changes something needs content-type application/json"))
}

/// Other methods are those of no route, and are told so there.
fn changes(request: &Request) -> bool {
    matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH | Method::DELETE)
}

/// What a body says it is.
pub(super) fn kind(headers: &HeaderMap) -> &str {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    kind.and_then(|value| value.split(';').next()).unwrap_or_default().trim()
}

async fn carries(request: Request, token: &str) -> Result<Request, Problem> {
    let (parts, body) = request.into_parts();
    let too_long = |_| Problem::bad_request(format!("a form has {LARGEST} bytes at most"));
    let bytes = to_bytes(body, LARGEST).await.map_err(too_long)?;
    let text = std::str::from_utf8(&bytes).unwrap_or_default();
    let field = text.split('&').find_map(|pair| pair.strip_prefix(FIELD)?.strip_prefix('='));
    // Hashes are compared in constant time.
    let read = |text: &str| blake3::Hash::from_hex(text).ok();
    if field.and_then(read).is_none_or(|found| Some(found) != read(token)) {
        return Err(Problem::forbidden("this form was not made for whoever sends it: nothing was done")
            .hint("open the page again, and send it from there"));
    }
    Ok(Request::from_parts(parts, Body::from(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(headers: &[(&str, &str)]) -> Request {
        let request = Request::builder().method("POST").uri("/goals/pause").header("host", "localhost:7080");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        request.body(Body::empty()).unwrap()
    }

    #[test]
    fn a_browser_tells_which_site_sent_a_form() {
        for ours in [&[][..], &[("origin", "http://localhost:7080")], &[("sec-fetch-site", "same-origin")]] {
            assert!(!is_from_elsewhere(&sent(ours)), "{ours:?}");
        }
        for other in
            [("origin", "http://localhost:8080"), ("origin", "null"), ("sec-fetch-site", "same-site")]
        {
            assert!(is_from_elsewhere(&sent(&[other])), "{other:?}");
        }
    }

    #[tokio::test]
    async fn a_form_without_its_visitors_token_is_refused() {
        let token = token_of(b"cookie");
        let form = |path: &str, body: String| {
            let request = Request::builder().method("POST").uri(path);
            let request = request.header("content-type", "application/x-www-form-urlencoded");
            checked(request.body(Body::from(body)).unwrap(), &token)
        };
        let good = format!("reason=x&form_token={token}");
        let passed = form("/goals/pause", good.clone()).await.unwrap();
        assert_eq!(to_bytes(passed.into_body(), 1 << 20).await.unwrap(), good.as_bytes());
        assert!(form("/goals/pause", format!("form_token={}", token_of(b"another"))).await.is_err());
        assert!(form("/goals/pause", "form_token=".to_owned()).await.is_err());
    }
}
